"""A sweep's folder: whose cells are in it, and several processes that work in it at a time."""

import json
import re
import shutil

import pytest

from libra.system.locks import in_use
from sim.cli.main import main
from sim.runner.locks import only_writer
from sim.sweeps import execute
from tests.system.sweeping import check_whole, contents, finished_cells
from tests.system.tiny import TURNS, write_experiment

SWEEP = ["sweep", "tiny.yaml", "--out", "out", "--jobs", "1", "--no-report"]
NAMES = ["batch_size=4,seed=0", "batch_size=4,seed=1", "batch_size=8,seed=0", "batch_size=8,seed=1"]


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """With an experiment of four cells."""
    monkeypatch.chdir(tmp_path)
    write_experiment(tmp_path, {"sweep": {"axes": {"batch_size": [4, 8]}, "seeds": 2}})
    return tmp_path


def num_simulated(capsys, *options):
    capsys.readouterr()
    assert main([*SWEEP, *options]) == 0
    return int(re.search(r"(\d+) cells done", capsys.readouterr().err)[1])


def test_an_edited_trace_is_another_job(folder, capsys):
    assert main(SWEEP) == 0
    (folder / "turns.csv").write_text(TURNS.replace("380,25", "380,26"), encoding="utf-8")
    assert num_simulated(capsys) == 4
    (folder / "turns.csv").write_text(TURNS, encoding="utf-8")
    assert num_simulated(capsys) == 0
    (folder / "trajs.csv").write_text("trajectory_id,reward\na,1\n", encoding="utf-8")
    assert num_simulated(capsys) == 4
    assert num_simulated(capsys, "--fresh") == 4


def test_a_recorded_run_as_workload_counts_by_its_tables(folder, capsys):
    assert main(["run", "tiny.yaml", "--out", "made"]) == 0
    write_experiment(folder, {"workload": {"kind": "run", "path": "made"}, "sweep": {"seeds": 1}})
    assert main(SWEEP) == 0
    again = [
        "run",
        "tiny.yaml",
        "--set",
        "workload={kind: turns, path: turns.csv}",
        "--fresh",
        "--out",
        "made",
    ]
    assert main([*again, "--set", "workload.repeat=2"]) == 0
    assert num_simulated(capsys) == 0, "the same run has the same tables"
    assert main([*again, "--set", "workload.repeat=2", "--set", "batch_size=2"]) == 0
    assert num_simulated(capsys) == 1


def test_another_level_of_recording_is_another_job(folder, capsys):
    assert main(SWEEP) == 0
    assert num_simulated(capsys, "--record", "summary") == 4
    assert num_simulated(capsys) == 0


def test_a_trace_that_is_gone_is_named(folder, refused):
    (folder / "turns.csv").unlink()
    assert refused(*SWEEP) == (
        "turns.csv: no such file; check the path in workload.path, which a job file gives relative to its own folder"
    )


@pytest.fixture
def whole(folder):
    """The sweep as one process makes it."""
    assert main([*SWEEP[:3], "whole", *SWEEP[4:]]) == 0
    return contents(folder / "whole")


def test_what_another_process_is_making_is_waited_for_and_not_made_twice(folder, whole, capsys, monkeypatch):
    other = only_writer(folder / "out" / "cells" / NAMES[1])
    other.__enter__()
    waited = []

    def finished_by_the_other(path):
        waited.append(path.name)
        assert [cell.name for cell in finished_cells(folder / "out")] == [NAMES[0], *NAMES[2:]]
        shutil.copytree(folder / "whole" / "cells" / path.name, path)
        other.__exit__(None, None, None)

    monkeypatch.setattr(execute, "wait_for_writer", finished_by_the_other)
    capsys.readouterr()
    assert main(SWEEP) == 0
    assert waited == [NAMES[1]]
    assert "3 cells done, 1 were finished before, 0 failed" in capsys.readouterr().err
    assert contents(folder / "out") == whole
    assert sorted(path.name for path in (folder / "out" / "cells").iterdir()) == NAMES


def test_what_another_process_leaves_when_it_dies_is_made_after_all(folder, whole, capsys, monkeypatch):
    out = folder / "out" / "cells"
    other = only_writer(out / NAMES[0])
    other.__enter__()
    half = out / f".{NAMES[0]}.partial"
    half.mkdir()
    (half / "events.parquet").write_text("half", encoding="utf-8")
    monkeypatch.setattr(execute, "wait_for_writer", lambda path: other.__exit__(None, None, None))
    capsys.readouterr()
    assert main(SWEEP) == 0
    assert "4 cells done, 0 were finished before, 0 failed" in capsys.readouterr().err
    assert contents(folder / "out") == whole
    assert sorted(path.name for path in out.iterdir()) == NAMES


def test_a_half_written_cell_of_another_process_is_left_alone(folder, refused):
    """As two runs into one directory leave each other's files alone."""
    half = folder / ".out.partial"
    with only_writer(folder / "out"):
        half.mkdir()
        (half / "events.parquet").write_text("half", encoding="utf-8")
        message = refused("run", "tiny.yaml", "--out", "out")
    assert message == "out: another process is making it; wait for it to finish or give another --out"
    assert main(["run", "tiny.yaml", "--out", "out"]) == 0
    check_names = sorted(path.name for path in folder.iterdir())
    assert check_names == ["out", "tiny.yaml", "turns.csv"]


def test_a_sweep_that_is_running_is_not_replaced(folder, refused):
    assert main(SWEEP) == 0
    with in_use(folder / "out" / "sweep.json"):
        message = refused(*SWEEP, "--fresh")
    assert message == "out: a sweep is running in it; wait for it to finish or give another --out"
    assert main([*SWEEP, "--fresh"]) == 0


@pytest.mark.parametrize("begun", [["cells"], [".sweep.json.77.part"], ["cells", ".sweep.json.77.part"]])
def test_a_folder_that_another_process_has_just_begun_is_joined(folder, begun):
    for name in begun:
        (folder / "out").mkdir(exist_ok=True)
        (folder / "out" / name).mkdir() if name == "cells" else (folder / "out" / name).touch()
    assert main(SWEEP) == 0
    check_whole(folder / "out")


def test_the_note_of_a_failure_goes_when_the_cell_is_there_whoever_made_it(folder):
    assert main(SWEEP) == 0
    failed = folder / "out" / "failed"
    failed.mkdir()
    note = json.dumps({"point": {"batch_size": "4"}, "seed": 1, "error": "killed"})
    (failed / f"{NAMES[1]}.json").write_text(note, encoding="utf-8")
    assert main(SWEEP) == 0
    assert list(failed.iterdir()) == []


def test_shards_at_the_same_time_make_the_same_sweep(folder, whole):
    for shard in ("1/2", "0/2"):
        assert main([*SWEEP, "--shard", shard]) == 0
    assert contents(folder / "out") == whole
