"""`cmlfq_cost`: evidence decides where a trajectory goes; what it may not do; and the oracle beside it."""

from dataclasses import replace

import pytest

from libra.core import actions as act
from libra.core import events as ev
from libra.core.ids import FailureKind, GroupId, PromptId, TrajectoryId
from libra.policies.prediction.history import CompletedTrajectory
from libra.policies.routing.cmlfq_cost import CmlfqCost, CmlfqCostConfig, Oracle, OracleConfig
from tests.support.costs import ROUND
from tests.support.fake_backend import ready, rng
from tests.unit.libra.policies.board import NOTHING, Board

COSTS = {1: ROUND, 4: replace(ROUND, tp=4, decode_base_s=1.5e-3)}


def finished(prompt: int, tokens: int, count: int = 8) -> list[CompletedTrajectory]:
    return [CompletedTrajectory(PromptId(prompt), 100, tokens, ())] * count


def router(*evidence: CompletedTrajectory, **settings) -> CmlfqCost:
    return CmlfqCost(CmlfqCostConfig(**settings), rng(), costs=COSTS, evidence=evidence)


def new(board: Board, prompt: int) -> TrajectoryId:
    trajectory = TrajectoryId(board.next_trajectory)
    board.next_trajectory += 1
    group = GroupId(1000 + trajectory)
    board.happens(ev.TrajectoryArrived(trajectory, group, PromptId(prompt), 0, 1, 100))
    return trajectory


def place(board: Board, policy, prompt: int) -> int:
    """Start a trajectory of the prompt, a group by itself; the replica of its first turn."""
    trajectory = new(board, prompt)
    (action,) = board.ask(policy, board.begin(trajectory))
    assert isinstance(action, act.SubmitTurn)
    return action.replica_id


def test_a_prompt_known_to_be_long_gets_the_fast_replica_and_short_ones_leave_it_alone():
    known = [*finished(1, 5000), *finished(2, 20)] * 3
    board, policy = Board((1, 4)), router(*known)
    assert place(board, policy, 1) == 1
    assert [place(board, policy, 2), place(board, policy, 2)] == [0, 0]


def test_with_the_prompt_switched_off_the_two_are_treated_alike():
    known = [*finished(1, 5000), *finished(2, 20)] * 3
    placed = []
    for prompt in (1, 2):
        board, policy = Board((1, 4)), router(*known, cmlfq_use_prompt_id=False)
        placed.append([place(board, policy, prompt) for _ in range(6)])
    assert placed[0] == placed[1]


def test_it_learns_while_it_runs():
    board, policy = Board((1, 4), training=False), router()
    for _ in range(12):
        trajectory = new(board, 5)
        board.ask(policy, board.begin(trajectory))
        board.ask(policy, board.finish_turn(trajectory, last=True, output_tokens=7))
        board.ask(policy, board.happens(ev.TrajectoryFinished(trajectory, 1, 1.0)))
    estimate = policy._remaining_tokens(board.state.trajectories[new(board, 5)], 0.0)
    assert estimate < 100


def test_a_turn_that_outgrows_its_estimate_moves_once_something_better_is_there():
    board, policy = Board((1, 1)), router(*finished(1, 4000))
    first = place(board, policy, 1)
    actions = board.ask(policy, board.happens(ready(2, 4)))
    assert not [a for a in actions if isinstance(a, act.AbortTurn)]
    (abort,) = board.ask(policy, NOTHING)
    assert isinstance(abort, act.AbortTurn)
    assert first != 2
    again = board.ask(policy, board.fail_turn(abort.trajectory_id, FailureKind.ABORTED))
    assert [(a.trajectory_id, a.replica_id) for a in again if isinstance(a, act.SubmitTurn)] == [(0, 2)]


@pytest.mark.parametrize(("turn_moves", "num_moved"), [(4, 30), (0, 0)])
def test_a_replica_that_comes_up_takes_its_share_of_the_turns_at_once(turn_moves, num_moved):
    board, policy = (
        Board((1,)),
        router(*finished(1, 4000), cmlfq_cost_turn_moves=turn_moves, cmlfq_cost_turn_min_gain=0.0),
    )
    for _ in range(61):
        place(board, policy, 1)
    for abort in board.ask(policy, board.happens(ready(1, 1))):
        board.ask(policy, board.fail_turn(abort.trajectory_id, FailureKind.ABORTED))
    assert [replica.num_turns for replica in board.state.replicas.values()] == [61 - num_moved, num_moved]


def test_replicas_that_come_up_together_take_different_turns():
    board, policy = Board((1,)), router(*finished(1, 4000), cmlfq_cost_turn_min_gain=0.0)
    for _ in range(60):
        place(board, policy, 1)
    aborted = [
        abort.trajectory_id
        for replica in (1, 2, 3)
        for abort in board.ask(policy, board.happens(ready(replica, 1)))
    ]
    assert len(aborted) == len(set(aborted))
    for trajectory_id in aborted:
        board.ask(policy, board.fail_turn(trajectory_id, FailureKind.ABORTED))
    assert [replica.num_turns for replica in board.state.replicas.values()] == pytest.approx([15] * 4, abs=1)


def test_of_very_many_turns_those_with_most_to_gain_move(monkeypatch):
    monkeypatch.setattr("libra.policies.routing.finish_time._SHORTLIST", 3)
    board, policy = Board((1,)), router(*[*finished(1, 5000), *finished(2, 200)] * 3)
    for prompt in [2] * 10 + [1] * 3:
        place(board, policy, prompt)
    aborts = board.ask(policy, board.happens(ready(1, 4)))
    assert sorted(abort.trajectory_id for abort in aborts) == [10, 11, 12]


def test_moves_in_mid_turn_can_be_switched_off():
    board, policy = Board((1, 1)), router(*finished(1, 4000), cmlfq_cost_turn_moves=0)
    place(board, policy, 1)
    board.ask(policy, board.happens(ready(2, 4)))
    assert board.ask(policy, NOTHING) == []


@pytest.mark.parametrize(
    "settings",
    [
        {"cmlfq_cost_quantile": 0.0},
        {"cmlfq_cost_quantile": 1.0},
        {"cmlfq_cost_care": -1.0},
        {"cmlfq_cost_min_gain": 1.0},
        {"cmlfq_cost_turn_min_gain": -0.1},
        {"cmlfq_cost_turn_moves": -1},
    ],
)
def test_settings_out_of_their_domain_are_refused(settings):
    with pytest.raises(ValueError, match=next(iter(settings))):
        CmlfqCostConfig(**settings)


class _Knows:
    """Foresight: the trajectory's number says how long it is."""

    def output_tokens(self, trajectory_id: TrajectoryId):
        return [5000] if trajectory_id == 0 else [20]

    def tool_latency_s(self, trajectory_id: TrajectoryId):
        return [0.0]


def test_the_oracle_does_the_same_without_evidence():
    board = Board((1, 4))
    policy = Oracle(OracleConfig(), rng(), costs=COSTS, foresight=_Knows())
    assert [place(board, policy, 1) for _ in range(3)] == [1, 0, 0]


def test_a_constant_guess_ignores_what_is_known_of_a_prompt():
    known = [*finished(1, 5000), *finished(2, 20)] * 3
    board, policy = Board((1, 4)), router(*known, cmlfq_cost_constant_tokens=2000)
    guesses = [
        policy._remaining_tokens(board.state.trajectories[new(board, prompt)], 0.0) for prompt in (1, 2)
    ]
    assert guesses == [2000, 2000]
    with pytest.raises(ValueError, match="cmlfq_cost_quantile has no effect beside"):
        router(cmlfq_cost_constant_tokens=2000, cmlfq_cost_quantile=0.9)
    with pytest.raises(ValueError, match="cmlfq_cost_constant_tokens must be at least 1"):
        router(cmlfq_cost_constant_tokens=0)
