"""Moves of the cache: behind a tool, in sight, and what becomes of those that fail."""

from dataclasses import replace

import pytest

from libra.core import actions as act
from libra.core import events as ev
from libra.core.ids import (
    NO_REPLICA,
    ActionId,
    DropReason,
    FailureKind,
    PromptId,
    ReplicaId,
    ToolStatus,
    TrajectoryId,
    WeightVersion,
)
from libra.policies.prediction.history import CompletedTrajectory
from libra.policies.routing.cmlfq_cost import CmlfqCost, CmlfqCostConfig
from tests.support.costs import ROUND, copying
from tests.support.fake_backend import ready, rng
from tests.unit.libra.policies.board import NOTHING, Board

COSTS = {
    1: replace(ROUND, prefill_per_token_s=1e-3),
    4: replace(ROUND, tp=4, decode_base_s=2e-3, prefill_per_token_s=1e-3),
}
"""A prefill that costs more than a turn, so that none moves for the gain alone."""

LONG = [CompletedTrajectory(PromptId(0), 100, 400, ())] * 16
"""100 tokens of prompt are 0.1 s of prefill, 400 tokens twice as fast are 0.8 s won: worth it."""


class Routed:
    """A router on a board, and one trajectory of 100 tokens that lives on replica 0 when replica 1 comes up."""

    def __init__(
        self, *, latency_s: float = 0.01, copies: bool = True, known=LONG, waits_s: float = 5.0
    ) -> None:
        self.board = Board((1,), training=False)
        self.policy = CmlfqCost(
            CmlfqCostConfig(),
            rng(),
            costs=COSTS,
            evidence=known,
            kv_copies=copying(latency_s) if copies else None,
        )
        self.trajectory = self.new()
        self.hear(self.board.begin(self.trajectory))
        for _ in range(8):
            self.policy._tool_waits.learn("shell", waits_s)

    def new(self) -> TrajectoryId:
        trajectory = TrajectoryId(self.board.next_trajectory)
        self.board.next_trajectory += 1
        self.board.happens(ev.TrajectoryArrived(trajectory, 1000 + trajectory, PromptId(0), 0, 1, 100))
        return trajectory

    def hear(self, event: ev.Event) -> list[act.Action]:
        return self.board.ask(self.policy, event)

    def faster_comes(self) -> None:
        assert self.hear(self.board.happens(ready(1, 4))) == []

    def tool_begins(self, output_tokens: int = 10) -> list[act.Action]:
        return self.hear(self.board.finish_turn(self.trajectory, last=False, output_tokens=output_tokens))

    def tool_returns(self, tokens: int = 115) -> list[act.Action]:
        return self.hear(self.board.answer(self.trajectory, tokens))

    def copied(self, num_tokens: int = 96, after_s: float = 0.0) -> list[act.Action]:
        self.board.state.now += after_s
        now = self.board.state.now
        action_id, action = self.copying()
        return self.hear(
            self.board.happens(
                ev.TrajectoryMigrated(
                    action_id, action.trajectory_id, action.source, action.target, num_tokens, 1, now, now
                )
            )
        )

    def copy_fails(self, kind: FailureKind = FailureKind.REFUSED) -> list[act.Action]:
        return self.hear(self.board.happens(ev.ActionFailed(self.copying()[0], kind, "no")))

    def copying(self) -> tuple[ActionId, act.MigrateTrajectory]:
        pending = self.board.state.pending.items()
        return next((i, action) for i, action in pending if isinstance(action, act.MigrateTrajectory))

    @property
    def booked(self) -> int:
        return self.policy._router.finish.loads.by_trajectory[self.trajectory].index


def kinds(actions: list[act.Action]) -> list[tuple[str, int]]:
    """Action and replica that it leads to."""
    return [
        ("copy", action.target)
        if isinstance(action, act.MigrateTrajectory)
        else ("submit", action.replica_id)
        for action in actions
        if isinstance(action, (act.MigrateTrajectory, act.SubmitTurn))
    ]


def test_a_copy_is_hidden_behind_the_tool_and_the_next_turn_goes_where_it_ends():
    routed = Routed()
    routed.faster_comes()
    assert kinds(routed.tool_begins()) == [("copy", 1)]
    assert routed.booked == 1
    assert routed.copied() == []
    assert kinds(routed.tool_returns()) == [("submit", 1)]


def test_a_tool_that_is_quicker_than_the_copy_waits_for_it():
    routed = Routed()
    routed.faster_comes()
    routed.tool_begins()
    assert routed.tool_returns() == []
    assert kinds(routed.copied()) == [("submit", 1)]


def test_without_copies_it_moves_by_prefill_once_the_tool_has_returned():
    routed = Routed(copies=False)
    routed.faster_comes()
    assert routed.tool_begins() == []
    assert kinds(routed.tool_returns()) == [("submit", 1)]


def test_only_a_hidden_copy_is_worth_a_small_gain():
    """30 tokens to come are 0.06 s won. A prefill takes 0.1 s, and a copy 0.2 s, unless the tool hides it."""
    short = [CompletedTrajectory(PromptId(0), 100, 30, ())] * 16
    for waits_s, expected in ((5.0, [("copy", 1)]), (0.0, [])):
        routed = Routed(latency_s=0.2, known=short, waits_s=waits_s)
        routed.faster_comes()
        assert kinds(routed.tool_begins()) == expected
        if not expected:
            assert kinds(routed.tool_returns()) == [("submit", 0)]


def test_what_the_tool_shows_can_move_it_in_sight_by_copy_where_that_is_cheaper_than_a_prefill():
    for latency_s, expected in ((0.01, ("copy", 1)), (3.0, ("submit", 1))):
        routed = Routed(latency_s=latency_s)
        routed.tool_begins()
        routed.faster_comes()
        assert kinds(routed.tool_returns()) == [expected]
    routed = Routed()
    routed.tool_begins()
    routed.faster_comes()
    routed.tool_returns()
    assert kinds(routed.copied()) == [("submit", 1)]


def test_a_move_that_a_prefill_makes_cheaper_waits_for_the_tool():
    routed = Routed(latency_s=3.0, waits_s=0.0)
    routed.faster_comes()
    assert routed.tool_begins() == []
    assert routed.booked == 0
    assert kinds(routed.tool_returns()) == [("submit", 1)]


@pytest.mark.parametrize("kind", [FailureKind.REFUSED, FailureKind.REPLICA_LOST, FailureKind.ENGINE_ERROR])
def test_a_copy_that_fails_behind_the_tool_leaves_the_trajectory_where_it_was(kind):
    routed = Routed()
    routed.faster_comes()
    routed.tool_begins()
    assert routed.copy_fails(kind) == []
    assert routed.booked == 0
    loads = routed.policy._router.finish.loads
    assert loads.num.tolist() == [1.0, 0.0]
    assert kinds(routed.tool_returns()) == [("submit", 1)]


def test_a_copy_that_fails_in_sight_is_followed_by_a_turn_and_not_by_another_copy():
    routed = Routed()
    routed.tool_begins()
    routed.faster_comes()
    assert kinds(routed.tool_returns()) == [("copy", 1)]
    (submit,) = routed.copy_fails()
    assert isinstance(submit, act.SubmitTurn)


def test_a_target_that_dies_leaves_the_trajectory_to_its_home():
    routed = Routed()
    routed.faster_comes()
    routed.tool_begins()
    routed.hear(routed.board.lose(1))
    routed.copy_fails(FailureKind.REPLICA_LOST)
    assert kinds(routed.tool_returns()) == [("submit", 0)]


def test_a_source_that_dies_after_the_copy_is_not_missed():
    routed = Routed()
    routed.faster_comes()
    routed.tool_begins()
    routed.copied()
    routed.hear(routed.board.lose(0))
    assert kinds(routed.tool_returns()) == [("submit", 1)]


def test_both_die_and_the_turn_waits_for_one_that_is_ready():
    routed = Routed()
    routed.faster_comes()
    routed.tool_begins()
    for replica in (0, 1):
        routed.hear(routed.board.lose(replica))
    assert routed.copy_fails(FailureKind.REPLICA_LOST) == []
    assert routed.tool_returns() == []
    assert routed.board.state.trajectories[routed.trajectory].replica_id == NO_REPLICA
    assert kinds(routed.hear(routed.board.happens(ready(2, 1)))) == [("submit", 2)]


def test_no_copy_between_different_weights_nor_while_weights_are_loaded():
    routed = Routed()
    routed.faster_comes()
    state = routed.board.state
    state.replicas[ReplicaId(1)].loading = True
    assert routed.tool_begins() == []
    assert routed.booked == 0
    routed = Routed()
    routed.faster_comes()
    state = routed.board.state
    state.set_version(state.replicas[ReplicaId(0)], WeightVersion(3))
    routed.policy.on_event(
        0.0, ev.WeightsLoaded(ActionId(0), ReplicaId(0), WeightVersion(3), 0.0, 0.0), state
    )
    assert routed.tool_begins() == []


def test_who_is_dropped_while_it_is_copied_is_forgotten():
    routed = Routed()
    routed.faster_comes()
    routed.tool_begins()
    routed.board.does(act.DropTrajectory(routed.trajectory, DropReason.STALE, ""))
    assert len(routed.policy._router.moves) == 1
    routed.hear(NOTHING)
    assert len(routed.policy._router.moves) == 0
    assert routed.copied() == []


def round_trip(routed: Routed) -> bool:
    """A trajectory on replica 0 has one tool call, and a copy of it is refused; whether there was any."""
    board, trajectory = routed.board, routed.new()
    board.does(act.StartTrajectory(trajectory, ""))
    event = board.happens(ev.TrajectoryStarted(ActionId(board.next_action - 1), trajectory))
    routed.policy._histories.on_event(event, board.state)
    routed.policy._router.finish.choose(0.0, board.state.trajectories[trajectory], 400.0, board.state)
    board.submit(trajectory, 0)
    routed.trajectory = trajectory
    asked = kinds(routed.tool_begins()) != []
    if asked:
        routed.copy_fails()
    assert [kind for kind, _ in kinds(routed.tool_returns())] == ["submit"]
    routed.hear(board.finish_turn(trajectory, last=True))
    routed.hear(board.happens(ev.TrajectoryFinished(trajectory, 2, 1.0)))
    return asked


def test_degrees_between_which_copies_are_always_refused_are_given_up():
    routed = Routed(known=LONG * 40)
    routed.faster_comes()
    asked = [round_trip(routed) for _ in range(14)]
    assert asked[0]
    assert sum(asked) == 8
    assert len(routed.policy._router.moves) == 0


def test_copies_that_take_long_are_expected_to_take_long():
    routed = Routed()
    routed.faster_comes()
    costs = routed.policy._router.moves._costs
    price = costs.costs(ReplicaId(0), 100, lambda work_s: work_s, routed.board.state).visible_s[1]
    routed.tool_begins()
    routed.copied(after_s=2.0)
    again = costs.costs(ReplicaId(0), 100, lambda work_s: work_s, routed.board.state).visible_s[1]
    assert again > 50 * price


def test_a_clock_that_jumps_back_does_no_harm():
    routed = Routed()
    routed.faster_comes()
    routed.tool_begins()
    routed.policy._router.moves._costs._copies[routed.trajectory].asked_s = 1e12
    routed.copied()
    costs = routed.policy._router.moves._costs
    assert costs.costs(ReplicaId(0), 100, lambda work_s: work_s, routed.board.state).visible_s[1] >= 0.0


def test_a_quick_tool_is_learned_from_its_returns():
    routed = Routed(waits_s=5.0)
    routed.tool_begins()
    event = ev.ToolReturned(routed.trajectory, 0, "shell", ToolStatus.SUCCESS, 5, 0.5, 115)
    routed.hear(routed.board.happens(event))
    assert routed.policy._tool_waits._by_tool["shell"]._known[-1] == 0.5
