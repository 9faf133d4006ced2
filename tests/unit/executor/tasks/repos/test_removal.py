"""Containers are removed in the background, and a job can wait for that."""

import threading

from executor.tasks.repos.containers import Removals
from executor.tasks.tools.reaper import Reaper


def test_wait_returns_only_after_the_slowest_removal(tmp_path):
    removals = Removals(Reaper())
    for name, seconds in (("slow", "0.4"), ("quick", "0")):
        command = ["/bin/sh", "-c", 'sleep "$0"; touch "$1"', seconds, str(tmp_path / name)]
        removals.begin(name, command, threading.Event())
    removals.wait()
    assert sorted(path.name for path in tmp_path.iterdir()) == ["quick", "slow"]
