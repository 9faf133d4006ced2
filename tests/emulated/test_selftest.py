"""`selftest` on four stand-in GPUs, which it finds by itself."""

import json
import subprocess

import pytest

from executor.selftest.checks import CHECKS
from executor.selftest.site import JOIN_TIMEOUT
from tests.support.hostgpu.runs import PYTHON

pytestmark = [pytest.mark.real, pytest.mark.timeout(3600), pytest.mark.usefixtures("gpus")]
WHOLE = "whole_nodes"


def selftest(out, *words):
    argv = [PYTHON, "-m", "executor", "selftest", "--out", out, *words]
    done = subprocess.run(argv, capture_output=True, text=True, check=False)
    print(done.stdout, done.stderr)
    return done.returncode, {row["check"]: row for row in json.loads((out / "results.json").read_text())}


def test_every_check_passes_but_that_of_the_links(tmp_path):
    names = ",".join(each for each in CHECKS if each != WHOLE)
    status, rows = selftest(tmp_path / "out", "--only", names, "--set", f"{JOIN_TIMEOUT}=900")
    assert [name for name, row in rows.items() if row["word"] != "ok"] == [
        "network",
        "collective",
        "own_layout",
    ]
    # The stand-in's NCCL goes through files, and is rightly found too slow for an H200.
    assert (status, "where H200 should reach" in rows["collective"]["found"]) == (1, True)


def test_one_run_takes_a_whole_node_of_two_gpus(tmp_path):
    """On four GPUs, this run's eight processes need 24 GiB of host memory."""
    status, rows = selftest(tmp_path / "out", "--only", WHOLE, "--set", "cluster.gpus_per_node=2")
    assert (status, rows[WHOLE]["word"]) == (0, "ok")
    layout = "experts on 2 ranks with TP 2, PP 1 and EP 2, and engines with TP 1 and DP 2"
    assert rows[WHOLE]["found"].startswith(layout)
