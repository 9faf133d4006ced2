"""No output of a command or a Python call loses an input, a foreign file or an edit.

The outputs are found in the parsers and signatures, so a new one is tested unless it is listed as an input.
"""

import argparse
import ast
import inspect
import json
import os
import shutil
from contextlib import suppress
from pathlib import Path

import pytest

import sim
from executor.cli import main as executor_cli
from executor.cli import recording
from executor.tasks.datasets.__main__ import main as datasets
from libra.core.errors import UserError
from libra.system.outputs import Output
from sim.cli.commands import COMMANDS, ONLY_IN_LIBRA
from sim.cli.main import _parser, main
from sim.results.report.files import write_files
from tests.support import measured
from tests.support.advice import shrink_search
from tests.system.tiny import files_below, write_experiment
from tests.unit.sim.advice.jobs import script

pytestmark = pytest.mark.renders

ROOT = Path(__file__).parents[3]
ENGINE = "--gpu H200 --model Qwen3-4B --engine-version 0.26.0"
TRACE = "--calibration cal.yaml --trace trace.csv --concurrency 4"
LINES = {
    "acceptance": "acceptance tokens.jsonl",
    "advise": "advise run.sh --mean-response-tokens 100 --max-staleness 0",
    "benchmark": "benchmark --experiment tiny.yaml --reference built_in --seeds 2 --jobs 1",
    "calibrate": f"calibrate grid.csv {ENGINE}",
    "copy": "copy tutorial",
    "fleet": "fleet two_pipelines",
    "plan": "plan tiny.yaml --simulate 0",
    "report": "report earlier",
    "route-accuracy": "route-accuracy --preset search_r1 --prompts 2 --samples 2",
    "run": "run tiny.yaml --no-hint",
    "search": "search tiny.yaml --candidates 1 --seeds 2 --jobs 1 --no-choices",
    "sweep": "sweep tiny.yaml --seeds 1 --jobs 1",
    "validate": f"validate {TRACE}",
    "validate --out": "validate earlier",
}
"""A command line that works, for each command with an output, or for one of its flags."""
INPUTS = {
    *("advise --log", "advise --acceptance", "plan --history"),
    *("calibrate --run", "calibrate --engine-from", "calibrate --transfer-from"),
    *("validate --trace", "validate --requests", "validate --calibration", "validate --fit"),
}
CALLS = {
    "advise": lambda **out: sim.advise("run.sh", mean_response_tokens=100, max_staleness=0, **out),
    "benchmark": lambda **out: sim.benchmark(experiment="tiny.yaml", references=["built_in"], seeds=2, **out),
    "run": lambda **out: sim.run("tiny.yaml", **out).report(),
    "search": lambda **out: sim.search("tiny.yaml", candidates=1, seeds=2, jobs=1, choices=False, **out),
    "sweep": lambda **out: sim.sweep("tiny.yaml", seeds=1, jobs=1, **out).report(),
    "sweep_staleness": lambda **out: sim.sweep_staleness("tiny.yaml", ahead=[0], steps=2, seeds=1, **out),
}


def path_flags(parser):
    return [each.option_strings[0] for each in parser._actions if each.type is Path and each.option_strings]


def commands_of(parser):
    return next(each for each in parser._actions if isinstance(each, argparse._SubParsersAction)).choices


def outputs():
    for name in sorted(COMMANDS.keys() - ONLY_IN_LIBRA):
        for flag in path_flags(commands_of(_parser(name, "libra"))[name]):
            if f"{name} {flag}" not in INPUTS:
                yield (name, flag)
    for name in sim.__all__:
        call = getattr(sim, name)
        if "out" in inspect.signature(call).parameters:
            yield (name, "out=")


@pytest.fixture(scope="module")
def inputs(tmp_path_factory):
    folder = tmp_path_factory.mktemp("inputs")
    write_experiment(folder)
    script(folder)
    cost = measured.known_cost()
    measured.write_grid(folder / "grid.csv", cost)
    measured.write_trace(folder / "trace.csv", measured.trajectories(6, 2), cost, 4)
    (folder / "tokens.jsonl").write_text(
        json.dumps({"prompt_token_ids": [1], "output_token_ids": [2, 3] * 9})
    )
    (folder / "notes.txt").write_text("mine")
    assert (
        main(["calibrate", str(folder / "grid.csv"), *ENGINE.split(), "--out", str(folder / "cal.yaml")]) == 0
    )
    assert main(["run", str(folder / "tiny.yaml"), "--no-hint", "--out", str(folder / "earlier")]) == 0
    return folder


def is_for_people(path):
    return path.is_file() and path.suffix in (".yaml", ".sh", ".html", ".csv", ".png")


@pytest.mark.parametrize(("name", "flag"), list(outputs()))
def test_no_output_loses_a_file(name, flag, inputs, tmp_path, monkeypatch):
    shutil.copytree(inputs, tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)
    shrink_search(monkeypatch, 200, is_rough=True, with_executor=False)
    words = [] if flag == "out=" else LINES.get(f"{name} {flag}", LINES[name]).split()
    can_be_fresh = name in ("run", "fleet", "benchmark", "search", "sweep", "sweep_staleness")

    def write(target, fresh=False):
        if flag != "out=":
            return main([*words, flag, str(target), *["--fresh"] * fresh]) == 0
        with suppress(UserError):
            CALLS[name](out=target, **{"fresh": True} if fresh else {})
            return True
        return False

    def keeps(files, target, fresh=False):
        before = files_below(tmp_path)
        is_written = write(target, fresh)
        after = files_below(tmp_path)
        assert {before[str(file)] for file in files} <= set(after.values()), target
        assert is_written or after == before

    given = [Path(each.name) for each in inputs.iterdir() if each.is_file()]
    for target in ("notes.txt", "turns.csv", *(word for word in words if os.path.isfile(word))):
        keeps(given, target)
        assert all(file.read_bytes() == (inputs / file).read_bytes() for file in given)

    assert write("new")
    written = [Path("new")] if Path("new").is_file() else list(filter(is_for_people, Path("new").rglob("*")))
    written += Path("new").glob("validation.json")
    for fresh in {False, can_be_fresh}:
        edited = [file for file in written if file.exists()]
        for file in edited:
            file.write_bytes(file.read_bytes() + f"\n# {file} {fresh}\n".encode())
        keeps(edited, "new", fresh)

    foreign = [Path("mine", *file.parts[1:]) for file in written]
    for file in foreign:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(f"my own {file}")
    keeps(foreign, "mine")


def test_the_executor_has_no_output_but_its_guarded_folders_and_the_recorded_trace(tmp_path):
    commands = commands_of(executor_cli._parser())
    flags = {f"{name} {flag}" for name, parser in commands.items() for flag in path_flags(parser)}
    flags -= {"images --archives", "run --as-submitted"}
    assert flags == {f"{name} --out" for name in ("run", "submit", "check", "selftest", "export")}
    assert path_flags(recording._parser()) == ["--out"]
    (mine := tmp_path / "mine.csv").write_text("mine")
    assert recording.main(["--upstream", "http://127.0.0.1:1/v1", "--out", str(mine)]) == 2
    assert mine.read_text() == "mine"


def test_sample_data_replaces_only_itself(tmp_path):
    for count in ("2", "3"):
        assert datasets(["samples", "gsm8k", str(tmp_path), "--count", count]) == 0
    (tmp_path / "train.jsonl").write_text("mine")
    with pytest.raises(SystemExit, match="2"):
        datasets(["samples", "gsm8k", str(tmp_path)])
    assert [each.read_text() for each in tmp_path.iterdir()] == ["mine"]


def test_only_an_edited_output_is_kept_under_a_number(tmp_path, capsys):
    path = tmp_path / "plan.yaml"
    for content in ("plan 1", "plan 2"):
        Output(path, b"plan").write(content)
    path.write_text("plan 2, edited")
    Output(path, b"plan").write("plan 3")
    assert {each.name: each.read_text() for each in tmp_path.iterdir()} == {
        "plan.yaml": "plan 3",
        "plan.1.yaml": "plan 2, edited",
    }
    assert "is kept as" in capsys.readouterr().err


@pytest.mark.parametrize("link", [Path.symlink_to, Path.hardlink_to])
def test_an_input_is_refused_under_another_name(tmp_path, link):
    (tmp_path / "plan.yaml").write_text("plan")
    link(tmp_path / "other.yaml", tmp_path / "plan.yaml")
    with pytest.raises(UserError, match=r"other\.yaml: is an input"):
        Output(tmp_path / "other.yaml", b"plan", [tmp_path / "plan.yaml"])


def test_a_report_whose_index_has_no_hashes_keeps_what_changed_after_it(tmp_path):
    for time_s, name in enumerate(("old.png", ".libra-report.json", "report.html")):
        (tmp_path / name).write_text(json.dumps({"files": ["old.png", "report.html"], "of": name}))
        os.utime(tmp_path / name, (time_s, time_s))
    write_files(tmp_path, {"report.html": b"new"})
    assert set(files_below(tmp_path)) == {".libra-report.json", "report.html", "report.1.html"}


def test_every_csv_file_passes_one_writer():
    writers = {
        str(path.relative_to(ROOT))
        for package in ("libra", "sim", "executor")
        for path in (ROOT / package).rglob("*.py")
        if "csv" in (text := path.read_text())
        for node in ast.walk(ast.parse(text))
        if isinstance(node, ast.Attribute) and node.attr in ("to_csv", "write_csv", "writerow", "writerows")
    }
    assert writers == {"libra/system/tables/writing.py"}
