"""Calls through Ray, verl's client and verl's load balancer, as `tests/support/verl_cpu/calls.py` makes them."""

import json
import sys

import pytest

from tests.support.verl_cpu import jobs

pytestmark = [pytest.mark.real, pytest.mark.soak, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def found(model, tmp_path_factory):
    folder = tmp_path_factory.mktemp("calls")
    with jobs.started(
        [sys.executable, "-m", "tests.support.verl_cpu.calls", str(model)], folder, "log"
    ) as process:
        assert process.wait() == 0, (folder / "log").read_text()[-5000:]
    return json.loads((folder / "found.json").read_text())


def test_chunked_and_whole_answers_are_equal_on_real_engines(found):
    print(found["equality"])
    for name, case in found["equality"].items():
        assert case["equal"] == 16, name
        assert (case["cuts"] == 0) == (name in ("seed", "frequency penalty")), name
        assert (case["differ_from_greedy"] == 0) == (name == "greedy"), name


def test_five_thousand_calls_finish_despite_cancellations_a_killed_server_and_a_policy_that_raises(found):
    print("CPU ms of a call in the worker, the load balancer and the driver:", found["cost"])
    print(faults := found["faults"])
    assert faults["ends"].keys() == {"True", "CancelledError"}
    assert faults["ends"]["True"] >= 4_900
    assert "ZeroDivisionError" in faults["warnings"][0]
    assert faults["events"]["ReplicaStopped"] >= 1
