"""A training run that knows the user's code only as bytecode resumes with it, and notices edits where it can."""

import json
import sys
from pathlib import Path

import pytest

from executor.api.job_folder import JobFolder
from executor.api.train import _start
from executor.cli.resuming import check_folder
from libra.core.errors import RunFinished, UserError
from libra.policies.registry import find_policy
from tests.fixtures.write_own_code import CELL, IN_A_FILE, planned
from tests.support.fake_run import run_fake
from tests.support.other_pythons import THIS
from tests.support.stored import unpack
from tests.system.policies import test_own_policies

notebook = test_own_policies.notebook
WRITERS = ("3.14", "3.15")
OTHER = next(each for each in WRITERS if each != THIS)
needs_a_writer = pytest.mark.skipif(THIS not in WRITERS, reason="d542fa87 does not run on this Python")


@pytest.fixture
def begun_under(tmp_path, monkeypatch, notebook):
    """Makes a finished run of one step, with the hashes that d542fa87 stored for its code under a Python."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)

    def begin(python):
        Path("stored").mkdir()
        unpack("d542fa87", f"own_code-py{python}", Path("stored"))
        stored = json.loads(Path("stored/run.json").read_text())
        Path("brevity.py").write_text(IN_A_FILE)
        notebook(CELL)
        run_fake(tmp_path, given=planned(tmp_path, 1))
        known = json.loads(Path("run/run.json").read_text())
        known["inputs"]["training"] = stored["inputs"]["training"]
        known |= {key: stored[key] for key in ("rewards", "policies", "python")}
        Path("run/run.json").write_text(json.dumps(known))

    return begin


def difference():
    """Return how the present code differs from that of the finished run."""
    with pytest.raises(RunFinished) as raised:
        check_folder(planned(Path.cwd(), 1), Path("run").absolute(), fresh=False)
    return raised.value.difference


def resumed(steps):
    """Train up to this step, and return the warnings of changes."""
    run = run_fake(Path.cwd(), given=planned(Path.cwd(), steps))
    assert len(run.prompts) == len(set(run.prompts))
    assert len(run.steps) == steps
    return [each for each in json.loads(Path("run/run.json").read_text())["warnings"] if "changed" in each]


@pytest.mark.parametrize("python", WRITERS)
def test_the_same_code_is_the_same_job_and_its_later_edits_are_noticed(begun_under, notebook, capsys, python):
    begun_under(python)
    assert difference() == ""
    assert (f"only by bytecode of Python {python}" in capsys.readouterr().err) == (python != THIS)
    assert resumed(2) == []
    known = json.loads(Path("run/run.json").read_text())
    assert all(
        each.endswith("-source") for each in (*known["rewards"].values(), known["policies"]["routing"])
    )
    notebook("BONUS = 2.0")
    assert resumed(3) == ["the reward score changed after step 2"]


@needs_a_writer
def test_an_edit_is_noticed_under_the_python_that_began_the_run(begun_under, notebook):
    begun_under(THIS)
    for edit, said in (
        (("1.0", "2.0"), "another reward score"),
        (("fewest", "least"), "another version of the routing policy"),
        (("rewards - ", "rewards + "), "a change in the snapshot in job_algorithm.py (the algorithm)"),
    ):
        notebook(CELL.replace(*edit))
        assert difference() == said


def test_an_edited_file_is_noticed_under_another_python_or_an_unknown_one(begun_under):
    begun_under(OTHER)
    known = json.loads(Path("run/run.json").read_text())
    del known["python"]
    Path("run/run.json").write_text(json.dumps(known))
    assert difference() == ""
    Path("brevity.py").write_text(IN_A_FILE.replace("9", "10"))
    assert difference() == "a change in the code in brevity.py"


def test_the_script_gives_a_finished_run_its_source(begun_under, monkeypatch):
    begun_under(OTHER)
    job, root = Path("run.job").absolute(), Path("run").absolute()
    written = {file.name: file.read_bytes() for file in job.glob("*.*")}
    for file in job.glob("*.py.txt"):
        file.unlink()
    unpack("d542fa87", f"own_code-py{OTHER}", Path.cwd())
    Path("run.json").unlink()
    bytecode, policy = (job / "score.pickle").read_bytes(), f"{job}/routing-policy.pickle:Mine"
    with pytest.raises(UserError, match=f"Mine: was saved by Python {OTHER} as bytecode, .* run the script"):
        find_policy("routing", policy)

    def finished(*_):
        raise RunFinished("this run is finished")

    monkeypatch.setattr(sys.modules["executor.api.train"], "_command", finished)
    with JobFolder(job, root) as folder:
        folder.write(written)
        _start(folder, (), "local", fresh=False)
    assert find_policy("routing", policy).policy.__name__ == "Mine"
    assert "def score(response):" in (job / "score.py.txt").read_text()
    assert (job / "score.1.pickle").read_bytes() == bytecode
