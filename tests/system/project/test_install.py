"""What a user without a checkout gets: the wheel, the examples by name, and the command lines."""

import json
import shutil
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path

import pytest
from packaging.specifiers import SpecifierSet

import libra
from executor.cli.main import main as executor_main
from libra.config import install_paths
from libra.config.document import load_document
from libra.config.reading import locating
from libra.job.fleet import load_fleet
from libra.record.host import code_hash
from sim.cli.main import main
from tests.support.other_pythons import NEWEST, OLDEST, python_of

ROOT = Path(__file__).parents[3]
TINY = ["--set", "total_steps=1", "--set", "batch_size=8", "--set", "workload.num_prompts=2"]


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """A wheel, built from a commit of today's sources and unpacked."""
    source, site = tmp_path_factory.mktemp("source"), tmp_path_factory.mktemp("site")
    for folder in ("libra", "sim", "executor", "experiments", "examples", "configs", "requirements", "docs"):
        shutil.copytree(ROOT / folder, source / folder, ignore=shutil.ignore_patterns("__pycache__"))
    for file in ("pyproject.toml", "setup.py", "MANIFEST.in", "README.md"):
        shutil.copy(ROOT / file, source)
    git = ["git", "-c", "user.name=test", "-c", "user.email=test@example.org"]
    build = [sys.executable, "-c", "import setuptools.build_meta as backend; backend.build_wheel('dist')"]
    for command in ([*git, "init"], [*git, "add", "."], [*git, "commit", "-m", "Test"], build):
        subprocess.run(command, cwd=source, check=True, capture_output=True)
    (wheel,) = (source / "dist").glob("*.whl")
    zipfile.ZipFile(wheel).extractall(site)
    return site


def python(site, folder, *words):
    done = subprocess.run(
        [sys.executable, *words], cwd=folder, env={"PYTHONPATH": str(site)}, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_the_wheel_runs_an_example_in_an_empty_folder(site, tmp_path):
    python(site, tmp_path, "-m", "sim", "run", "quickstart", *TINY, "--out", "r")
    manifest = json.loads((tmp_path / "r" / "manifest.json").read_text())
    assert (len(manifest["commit"]), manifest["dirty"]) == (40, False)
    assert manifest["code_hash"] == code_hash(("libra", "sim"))
    assert python(site, tmp_path, "-m", "libra", "--version") == f"libra {libra.__version__}\n"
    (scripts,) = site.glob("*.dist-info/entry_points.txt")
    assert "libra = libra.__main__:main" in scripts.read_text()


def test_a_packaged_example_looks_for_models_and_data_in_the_current_folder(site, tmp_path):
    shown = python(site, tmp_path, "-m", "libra", "executor", "check", "executor_cipher_cpu", "--show-config")
    assert f"executor.model_path = '{tmp_path / 'runs/models/tiny'}'  # {site}" in shown


def test_the_wheel_has_the_examples_with_code_and_the_files_that_messages_name(site, tmp_path):
    script = """
from libra.config.install_paths import install_vllm, manual_page
from sim.cli.main import main
from executor.cli.main import main as executor
assert main(["copy", "agent"]) == main(["copy", "own_reward"]) == main(["copy", "dapo"]) == 0
assert executor(["check", "examples/agent/experiment.yaml", "--show-config"]) == 0
print(manual_page("reference/costs"), install_vllm(with_trainer=True), sep="\\n")
"""
    *shown, page, advice = python(site, tmp_path, "-c", script).splitlines()
    assert str(site) not in "".join(shown)
    for name in ("agent", "own_reward"):
        for file in (ROOT / "examples" / name).rglob("*.*"):
            assert (
                file.suffix == ".pyc" or (tmp_path / file.relative_to(ROOT)).read_bytes() == file.read_bytes()
            )
    assert load_document(tmp_path / "examples/dapo.yaml").tree["total_steps"] > 0
    assert Path(page).read_bytes() == (ROOT / "docs/reference/costs.md").read_bytes()
    assert "pip install 'libra-rl[executor]' vllm==" in advice
    assert Path(advice.split(" -r ")[1].split()[0]).is_file()


@pytest.mark.installs
@pytest.mark.parametrize("version", [OLDEST, NEWEST])
def test_another_python_gets_the_wheel_but_not_the_packages_beside_it(site, tmp_path, version):
    (site / "numpy.py").write_text("raise ImportError('built for another Python')")
    script = """
import os, subprocess, sys
from libra.system.import_paths import import_path
variables = os.environ | {"PYTHONPATH": import_path(sys.argv[1])}
subprocess.run([sys.argv[1], *sys.argv[2:]], env=variables, check=True)
"""
    code = "import executor, libra.api, numpy, sim; print(executor.__file__, libra.__file__, sim.__file__)"
    try:
        files = python(site, tmp_path, "-c", script, python_of(version), "-c", code)
        usage = python(site, tmp_path, "-c", script, python_of(version), "-m", "executor", "--help")
    finally:
        (site / "numpy.py").unlink()
    assert files.split() == [f"{site}/{name}/__init__.py" for name in ("executor", "libra", "sim")]
    assert "libra executor COMMAND" in usage


def test_pip_admits_every_python_that_is_tested():
    wanted = SpecifierSet(tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["requires-python"])
    assert all(each in wanted for each in (OLDEST, (ROOT / ".python-version").read_text().strip(), NEWEST))
    assert "3.11" not in wanted
    assert f"OTHER_PYTHONS := {OLDEST} {NEWEST}\n" in (ROOT / "Makefile").read_text()


def test_messages_name_the_versions_that_make_installs():
    makefile = (ROOT / "Makefile").read_text()
    assert f"VLLM := {install_paths.CPU_VLLM}\n" in makefile
    assert f"GPU_PACKAGES := {install_paths.GPU_PACKAGES}\n" in makefile
    assert (ROOT / ".python-version").read_text().strip() == "{}.{}".format(
        *install_paths.NEWEST_ENGINE_PYTHON
    )


@pytest.mark.parametrize(("words", "status"), [(["--help"], 0), (["check", "train/compare_cpu"], 2)])
def test_the_executor_without_its_extra(words, status):
    code = (
        "import sys, runpy; sys.modules['aiohttp'] = None; runpy.run_module('executor', run_name='__main__')"
    )
    done = subprocess.run([sys.executable, "-c", code, *words], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == status
    if status:
        (line,) = done.stderr.splitlines()
        assert "needs the package aiohttp" in line
        assert f"pip install -e '{ROOT}[executor]'" in line
    else:
        assert "usage:   libra executor COMMAND" in done.stdout


@pytest.mark.parametrize(
    ("program", "words"),
    [
        (main, "run quickstart"),
        (main, "sweep quickstart"),
        (main, "plan quickstart"),
        (main, "fleet fleet/mix48"),
        (main, "fleet two_pipelines"),
        (executor_main, "check compare_cpu"),
    ],
)
def test_every_verb_takes_a_name(tmp_path, monkeypatch, capsys, program, words):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "quickstart").mkdir()  # such as an earlier --out
    assert program([*words.split(), "--show-config"]) == 0
    assert str(locating.EXAMPLES) in capsys.readouterr().out


def test_an_unknown_name_and_a_checkouts_path_name_the_examples(refused):
    for verb in ("run", "copy"):
        assert "the nearest of " in refused(verb, "zzz")
        assert "did you mean quickstart?" in refused(verb, "quickstrat")
    assert refused("run", "experiments/quickstart.yaml").endswith("give its name: quickstart")
    assert refused("run", "examples/agent/experiment.yaml").endswith("run: libra copy agent")


def test_every_example_can_be_copied_with_what_it_needs(tmp_path):
    for name, path in locating.experiments_in(locating.EXAMPLES).items():
        folder = tmp_path / name
        assert main(["copy", name, "--out", str(folder)]) == 0
        copy = folder / f"{name}.yaml"
        assert copy.read_bytes() == path.read_bytes()
        assert load_document(copy).tree == load_document(path).tree
    assert (tmp_path / "train/compare_cpu/train/compare_turns.csv").is_file()
    assert load_fleet(tmp_path / "fleet/mix48/fleet/mix48.yaml", {}).pipelines


def test_an_edited_copy_is_used_and_never_overwritten(refused, tmp_path, capsys):
    assert main(["copy", "quickstart"]) == 0
    copy = tmp_path / "experiments" / "quickstart.yaml"
    copy.write_text(copy.read_text().replace("name: quickstart", "name: edited"))
    assert load_document(Path("quickstart")).tree["name"] == "edited"
    assert refused("copy", "quickstart").startswith("experiments/quickstart.yaml: exists and differs")
    (tmp_path / "experiments" / "broken.yaml").write_text("[")
    assert main(["list", "experiments", "--all"]) == 0
    listed = capsys.readouterr().out
    assert "cannot be read" in listed
    assert "fleet/small" in listed
    assert "own_reward" in listed
