"""`sim sweep --slurm` on a real Slurm: one sweep that is cut off in every way, and equals a local one in the end."""

import json
import signal

import pytest

from libra.system.slurm.commands import ask
from sim.cli.main import main
from tests.support.slurm import ROOT, until
from tests.system.sweeping import contents, finished_cells, start
from tests.system.tiny import write_experiment

pytestmark = pytest.mark.real
HELD = ("--set", "slurm.options=[--hold]")


def queued() -> list[str]:
    return sorted(ask(["squeue", "--array", "--noheader", "--format=%i"]).split())


def read_until(process, words: str) -> str:
    said = ""
    while words not in said:
        line = process.stderr.readline()
        assert line, said
        said += line
    return said


def test_a_sweep_survives_its_submitter_and_its_elements(slurm, tmp_path, capsys, monkeypatch):
    monkeypatch.chdir(ROOT)
    experiment = write_experiment(
        tmp_path, {"sweep": {"seeds": 6}, "slurm": {"partition": "debug", "nodes": 4}}
    )
    out = tmp_path / "at 50%j load"

    def sweep(*options: str, out=out) -> tuple[int, str]:
        status = main(["sweep", str(experiment), "--out", str(out), "--no-report", *options])
        return status, capsys.readouterr().err

    def submitter(*options: str):
        return start(experiment, out, "--slurm", "--jobs", "3", *options, SLURM_CONF=str(slurm.conf))

    status, said = sweep("--slurm", "--set", "slurm.partition=nowhere")
    assert (status, "no partition nowhere" in said, out.exists()) == (2, True, False)

    with submitter(*HELD) as interrupted:
        read_until(interrupted, "pending elements: JobHeld")
        interrupted.send_signal(signal.SIGINT)
        assert "cancelled job" in interrupted.communicate()[1]
    assert (interrupted.returncode, queued()) == (130, [])

    prologue = ["[ $SLURM_ARRAY_TASK_ID != 1 ] || { echo no such module; exit 3; }"]
    with submitter(*HELD, "--set", f"slurm.prologue={json.dumps(prologue)}") as killed:
        read_until(killed, "6 cells in 3 elements")
        killed.kill()
    elements = queued()
    status, said = sweep("--fresh")
    assert (status, "is using it" in said) == (2, True)

    with submitter() as follower:
        read_until(follower, "still has 6 of the cells")
        ask(["scancel", elements[2]])
        ask(["scontrol", "release", ",".join(elements[:2])])
        said = follower.communicate()[1]
    assert follower.returncode == 1, said
    assert "seed=4: array element 1 ended without it (FAILED)" in said
    assert "1.log: no such module" in said
    assert "seed=5: array element 2 ended without it" in said
    assert [cell.name for cell in finished_cells(out)] == ["seed=0", "seed=3"]

    until(lambda: not queued())
    status, said = sweep("--slurm", "--jobs", "1")
    assert status == 0, said
    assert "4 cells done, 2 were finished before, 0 failed" in said
    assert not list((out / "failed").iterdir())
    assert sweep("--jobs", "1", out=tmp_path / "local")[0] == 0
    assert contents(out) == contents(tmp_path / "local")
