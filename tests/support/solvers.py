"""Solvers that a process of their own finds by name."""

import os
import signal
import time

from libra.core.actions import SolvePlan
from libra.core.errors import UserError
from libra.core.ports import Solution


def stay(asked: SolvePlan) -> Solution:
    """The plan in force, and the process that found it in place of a time."""
    print("thinking")
    return Solution(asked.train_layout, asked.rollout_tp, float(os.getpid()), 1.0, 1.0, 1.0, 1.0)


def refuse(asked: SolvePlan) -> Solution:
    raise UserError("global_resource_planner.min_train_gpus: 9 of 8; use fewer")


def fail(asked: SolvePlan) -> Solution:
    raise ZeroDivisionError("by nothing")


def think_for_ever(asked: SolvePlan) -> Solution:
    time.sleep(1e6)
    raise AssertionError


def print_when_stopped(ready):
    """Create the file `ready`, and print more than the pipe and its reader can hold on SIGTERM."""

    def stop(*_):
        print("a" * (1 << 20), flush=True)
        os._exit(0)

    signal.signal(signal.SIGTERM, stop)
    ready.touch()
    while True:
        time.sleep(0.01)
