"""A run on a CPU uses all cores only where its trainer and its engines take turns."""

from dataclasses import replace

import pytest

from executor.startup import launching
from executor.system.launchers.base import thread_variables
from tests.support.fake_run import plan_of


@pytest.mark.parametrize(
    ("layout", "variable", "expected"),
    [
        ({"colocated": True}, None, 4),
        ({"colocated": True}, "3", 3),
        ({"colocated": True, "dedicated": (1,)}, None, 1),
        ({"colocated": True, "on_gpus": True}, None, 1),
        ({}, None, 1),
    ],
)
def test_two_ranks_share_eight_cores(tmp_path, monkeypatch, layout, variable, expected):
    monkeypatch.setattr(launching, "_num_cores", lambda: 8)
    monkeypatch.setenv("OMP_NUM_THREADS", variable) if variable else monkeypatch.delenv("OMP_NUM_THREADS")
    plan = plan_of(tmp_path)
    plan = replace(plan, layout=replace(plan.layout, **layout), installed=object())
    assert launching.cpu_threads(plan) == expected


def test_several_threads_do_not_spin(monkeypatch):
    monkeypatch.delenv("OMP_WAIT_POLICY", raising=False)
    assert thread_variables(2) == {"OMP_NUM_THREADS": "2", "OMP_WAIT_POLICY": "PASSIVE"}
