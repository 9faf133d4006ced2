"""Rows of `migrations`: what moved, what was computed again, and who waited for it."""

import math

import pytest

from libra.core import actions as ac
from libra.core import events as ev
from libra.core.actions import Step
from libra.core.ids import NO_ACTION, FailureKind, NextStep, Supply, ToolStatus
from libra.record.derived.derive import Deriver


class Tale:
    """Steps at given times, one action at most each."""

    def __init__(self):
        self.deriver = Deriver(training=False)
        self.seq = self.next_action = 0
        self.step(0.0, ev.RunStarted(Supply.PULL))
        for replica in range(3):
            self.step(0.0, ev.ReplicaReady(NO_ACTION, replica, 1, 0, 0, 10_000, 8, 1_000))
        self.step(0.0, ev.TrajectoryArrived(7, 0, 0, 0, 1, 100))
        started = self.step(0.0, ev.MetricsSampled((), (), (), ()), ac.StartTrajectory(7, ""))
        self.step(0.0, ev.TrajectoryStarted(started, 7))

    def step(self, now_s, event, *actions):
        first, self.next_action = self.next_action, self.next_action + len(actions)
        self.deriver.feed([Step(self.seq, now_s, event, first, actions)])
        self.seq += 1
        return first

    def poll(self, now_s, action):
        return self.step(now_s, ev.MetricsSampled((), (), (), ()), action)

    def turn(self, begin_s, number, replica, prompt, cached=0, output=50, failed=False):
        submit = self.poll(begin_s, ac.SubmitTurn(7, number, replica, prompt, 0, ""))
        counts = (prompt, output, cached, 0, 0, 0, 0, 0)
        if failed:
            kind = FailureKind.ABORTED
            event = ev.TurnFailed(submit, 7, number, replica, kind, *counts, begin_s, begin_s + 1)
        else:
            times = (begin_s, begin_s + 0.25, begin_s + 0.5, begin_s + 1)
            event = ev.TurnFinished(submit, 7, number, replica, *counts, *times, NextStep.TOOL, "shell")
        self.step(begin_s + 1, event)

    def tool(self, now_s, number, prompt):
        self.step(now_s, ev.ToolReturned(7, number, "shell", ToolStatus.SUCCESS, 5, 1.0, prompt))

    def move(self, now_s, source, target):
        return self.poll(now_s, ac.MigrateTrajectory(7, source, target, ""))

    @property
    def rows(self):
        return self.deriver.migrations.rows


def test_a_copy_that_ends_in_the_tool_is_hidden():
    tale = Tale()
    tale.turn(0.0, 0, 0, 100)
    copy = tale.move(1.0, 0, 1)
    tale.step(3.0, ev.TrajectoryMigrated(copy, 7, 0, 1, 144, 1_440, 1.5, 3.0))
    tale.tool(4.0, 0, 155)
    tale.turn(4.0, 1, 1, 155, cached=144)
    (row,) = tale.rows
    assert (row["kind"], row["status"], row["turn"]) == ("copy", "finished", 1)
    assert (row["source"], row["target"], row["num_tokens"], row["num_bytes"]) == (0, 1, 144, 1_440)
    assert (row["asked_s"], row["started_s"], row["finished_s"]) == (1.0, 1.5, 3.0)
    assert (row["hidden_s"], row["visible_s"]) == (2.0, 0.0)


@pytest.mark.parametrize(("returns_s", "hidden_s"), [(0.9, 0.0), (1.75, 0.75)])
def test_what_a_ready_trajectory_waits_for_is_visible(returns_s, hidden_s):
    tale = Tale()
    tale.turn(-0.5, 0, 0, 100)
    if returns_s < 1.0:
        tale.tool(returns_s, 0, 155)
    copy = tale.move(1.0, 0, 1)
    if returns_s > 1.0:
        tale.tool(returns_s, 0, 155)
    tale.step(3.0, ev.ActionFailed(copy, FailureKind.REFUSED, "no"))
    (row,) = tale.rows
    assert (row["status"], row["num_tokens"]) == ("refused", 0)
    assert (row["hidden_s"], row["visible_s"]) == (hidden_s, 2.0 - hidden_s)
    assert math.isnan(row["started_s"])


def test_a_turn_elsewhere_without_a_copy_computes_again_what_was_there():
    tale = Tale()
    tale.turn(0.0, 0, 0, 100)
    tale.tool(2.0, 0, 170)
    tale.turn(2.0, 1, 2, 170, cached=96)
    (row,) = tale.rows
    assert (row["kind"], row["source"], row["target"]) == ("recompute", 0, 2)
    assert (
        row["num_tokens"] == 150 - 96
    )  # prompt and output of the turn before; the tool's answer is new anyway
    assert (row["asked_s"], row["started_s"], row["finished_s"]) == (2.0, 2.25, 2.5)
    assert math.isnan(row["visible_s"])


def test_a_copy_of_nothing_is_followed_by_a_recompute_and_a_turn_that_stays_by_none():
    tale = Tale()
    tale.turn(0.0, 0, 0, 100)
    copy = tale.move(1.0, 0, 1)
    tale.step(1.5, ev.TrajectoryMigrated(copy, 7, 0, 1, 0, 0, 1.0, 1.5))
    tale.tool(2.0, 0, 155)
    tale.turn(2.0, 1, 1, 155)
    tale.tool(4.0, 1, 210)
    tale.turn(4.0, 2, 1, 210, cached=192)
    assert [(row["kind"], row["num_tokens"]) for row in tale.rows] == [("copy", 0), ("recompute", 150)]


def test_an_attempt_counts_once_it_has_made_a_token():
    tale = Tale()
    tale.turn(0.0, 0, 0, 100, failed=True)
    tale.turn(2.0, 0, 1, 150, output=0, failed=True)
    tale.turn(4.0, 0, 2, 150, output=10, failed=True)
    tale.turn(6.0, 0, 2, 160, cached=160)
    (row,) = tale.rows
    assert (row["source"], row["target"], row["num_tokens"]) == (0, 2, 150)


def test_a_copy_may_end_after_its_trajectory():
    tale = Tale()
    tale.turn(0.0, 0, 0, 100)
    copy = tale.move(1.0, 0, 1)
    tale.step(2.0, ev.TrajectoryFinished(7, 1, 1.0))
    tale.step(3.0, ev.TrajectoryMigrated(copy, 7, 0, 1, 144, 1_440, 1.0, 3.0))
    (row,) = tale.rows
    assert (row["hidden_s"], row["visible_s"]) == (2.0, 0.0)
