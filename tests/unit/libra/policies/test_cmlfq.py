"""`cmlfq`: where trajectories start, when they move, who waits for what, and what is learnt."""

import pytest

from libra.core import actions as act
from libra.core import events as ev
from libra.core.ids import DropReason, FailureKind, ReplicaId, ToolStatus
from libra.policies.prediction.history import CompletedTrajectory, ToolReturn
from libra.policies.routing.buckets import Bucket
from libra.policies.routing.cmlfq import Cmlfq, CmlfqConfig
from tests.support.cmlfq_options import LIBRAS_OPTIONS
from tests.support.fake_backend import ready, rng
from tests.unit.libra.policies.board import Board

SHORT, LONG = Bucket("short", (1, 2), 100), Bucket("long", (4,), 1000)


def router(evidence=(), **settings) -> Cmlfq:
    given = {"cmlfq_buckets": (SHORT, LONG), "cmlfq_min_support": 1, "cmlfq_rebuild_interval": 1} | settings
    return Cmlfq(CmlfqConfig(**LIBRAS_OPTIONS | given), rng(), evidence)


def ended(prompt: int, total: int, *generated: int) -> CompletedTrajectory:
    """One that called the shell after so many tokens, and ended with `total`."""
    returns = tuple(ToolReturn("shell", ToolStatus.SUCCESS, 5, tokens) for tokens in generated)
    return CompletedTrajectory(prompt, 100, total, returns)


def begin(board: Board, policy, prompt: int = 1000) -> act.SubmitTurn | None:
    """Start a new trajectory; where its first turn goes, None where it waits."""
    trajectory = board.next_trajectory
    board.next_trajectory += 1
    board.happens(ev.TrajectoryArrived(trajectory, trajectory, prompt, 0, 1, 100))
    found = board.ask(policy, board.begin(trajectory))
    return found[0] if found else None


def turn(board: Board, policy, trajectory: int, tokens: int = 10) -> list[act.SubmitTurn]:
    """The turn of one ends and its tool answers; all that is placed thereupon."""
    placed = board.ask(policy, board.finish_turn(trajectory, last=False, output_tokens=tokens))
    return placed + board.ask(policy, board.answer(trajectory, 500))


def finish(board: Board, policy, trajectory: int, tokens: int = 10) -> list[act.SubmitTurn]:
    """Its last turn ends; all that is placed thereupon."""
    placed = board.ask(policy, board.finish_turn(trajectory, last=True, output_tokens=tokens))
    return placed + board.ask(policy, board.happens(ev.TrajectoryFinished(trajectory, 1, 1.0)))


def told(action: act.SubmitTurn) -> tuple[int, int, str]:
    """Replica, priority, reason."""
    return action.replica_id, action.priority, action.reason


# -- where one starts ------------------------------------------------------------------------------------------


def test_by_its_authors_rules_one_starts_short_and_moves_on_one_visit_with_tool_outputs_counted():
    returns = (
        ToolReturn("shell", ToolStatus.SUCCESS, 5, 400),
        ToolReturn("shell", ToolStatus.SUCCESS, 90, 405),
    )
    board = Board((1, 4))
    policy = Cmlfq(
        CmlfqConfig(cmlfq_buckets=(SHORT, LONG)), rng(), [CompletedTrajectory(3, 100, 410, returns)]
    )
    assert told(begin(board, policy, 3)) == (0, 0, "short: start")
    assert told(turn(board, policy, 0)[0]) == (1, 0, "long: agree 105/105")


def test_a_turn_is_submitted_as_it_is():
    assert begin(Board((1, 4)), router(), 3) == act.SubmitTurn(0, 0, 0, 100, 0, "short: no match")


@pytest.mark.parametrize(("default", "replica"), [("", 0), ("short", 0), ("long", 1)])
def test_nothing_known_starts_in_the_default_bucket(default, replica):
    assert begin(Board((1, 4)), router(cmlfq_default_bucket=default)).replica_id == replica


def test_a_prompt_starts_in_the_bucket_of_its_total_length():
    assert told(begin(Board((1, 4)), router([ended(3, 400), ended(3, 600)]), 3)) == (
        1,
        0,
        "long: agree 500/600",
    )


def test_what_is_longer_than_all_limits_starts_in_the_last_bucket():
    assert begin(Board((1, 4)), router([ended(3, 5000)]), 3).replica_id == 1


def test_a_limit_belongs_to_its_bucket():
    assert begin(Board((1, 4)), router([ended(3, 100)]), 3).replica_id == 0
    assert begin(Board((1, 4)), router([ended(3, 101)]), 3).replica_id == 1


def test_where_mean_and_percentile_disagree_the_default_bucket_it_is():
    evidence = [ended(3, 10)] * 8 + [ended(3, 200)] * 2
    assert told(begin(Board((1, 4)), router(evidence), 3)) == (0, 0, "short: disagree 48/200")


# -- moves -----------------------------------------------------------------------------------------------------


def test_one_moves_where_both_agree_and_back():
    evidence = [
        ended(1, 900, 10, 880),
        ended(3, 50),
    ]  # 890 remain after the first return, 20 after the second
    board, policy = Board((1, 4)), router(evidence)
    assert told(begin(board, policy, 3)) == (0, 0, "short: agree 50/50")
    assert told(*turn(board, policy, 0)) == (1, 0, "long: agree 890/890")
    assert told(*turn(board, policy, 0)) == (0, 0, "short: agree 20/20")


def test_one_stays_where_they_disagree_or_nothing_is_known():
    board, policy = Board((1, 4)), router([ended(1, 40, 10)] * 8 + [ended(1, 200, 10)] * 2)
    begin(board, policy)
    assert told(*turn(board, policy, 0)) == (0, 0, "short: disagree 62/190")


def test_a_full_bucket_is_not_moved_to():
    evidence = [ended(1, 900, 10), ended(3, 50)]
    board, policy = Board((1, 4)), router(evidence, max_queue_length=1)
    begin(board, policy, 1)  # fills the long bucket
    begin(board, policy, 3)
    assert told(*turn(board, policy, 1)) == (0, 0, "short: agree 890/890, long is full")
    finish(board, policy, 0)
    assert told(*turn(board, policy, 1))[0] == 1  # there is room now, and the same path is still the deepest


def test_where_the_replica_is_gone_a_full_bucket_is_waited_for():
    evidence = [ended(1, 900, 10), ended(3, 50)]
    board, policy = Board((1, 4)), router(evidence, max_queue_length=1, enable_fallback=False)
    begin(board, policy, 1)
    begin(board, policy, 3)
    board.ask(policy, board.finish_turn(1, last=False))
    board.ask(policy, board.lose(0))
    assert board.ask(policy, board.answer(1, 500)) == []
    (placed,) = finish(board, policy, 0)
    assert told(placed) == (1, 0, "long: agree 890/890, waited")


def test_one_goes_home_while_it_has_no_reason_to_move():
    board, policy = Board((1, 2, 4)), router()
    assert [begin(board, policy).replica_id for _ in range(2)] == [0, 1]
    for trajectory in (1, 0, 1):
        assert turn(board, policy, trajectory)[0].replica_id == trajectory


def test_a_failed_turn_goes_home_again_or_elsewhere_in_its_bucket():
    board, policy = Board((1, 2, 4)), router()
    begin(board, policy)
    assert told(*board.ask(policy, board.fail_turn(0, FailureKind.TIMEOUT))) == (0, 0, "short: again")
    board.ask(policy, board.lose(0))
    assert told(*board.ask(policy, board.fail_turn(0, FailureKind.REPLICA_LOST))) == (1, 0, "short: again")


def test_trajectories_in_their_tool_do_not_count_as_load():
    board, policy = Board((1, 2, 4)), router()
    first, second, third = (begin(board, policy) for _ in range(3))
    assert [a.replica_id for a in (first, second, third)] == [0, 1, 0]
    board.ask(policy, board.finish_turn(0, last=False))
    board.ask(policy, board.finish_turn(2, last=False))
    assert [begin(board, policy).replica_id for _ in range(3)] == [
        0,
        0,
        1,
    ]  # two live on 0, and none decodes there


# -- levels ----------------------------------------------------------------------------------------------------


def test_tokens_generated_in_the_bucket_demote():
    board, policy = Board((1, 4)), router(cmlfq_level_tokens=(100, 300))
    begin(board, policy)
    assert [turn(board, policy, 0, tokens=99)[0].priority for _ in range(5)] == [0, 1, 1, 2, 2]


def test_a_move_begins_at_the_first_level():
    board, policy = Board((1, 4)), router([ended(1, 900, 50), *[ended(1, 10)] * 99], cmlfq_level_tokens=(10,))
    assert begin(board, policy).reason == "short: agree 19/10"
    assert told(*turn(board, policy, 0, tokens=60)) == (1, 0, "long: agree 850/850")
    assert told(*turn(board, policy, 0, tokens=60)) == (1, 1, "long L1: agree 850/850")


def test_the_lower_level_is_served_first():
    board, policy = Board((1,)), one_bucket(cmlfq_level_tokens=(5,), max_queue_length=1)
    begin(board, policy)
    board.ask(policy, board.finish_turn(0, last=False))
    begin(board, policy)  # takes the place
    assert board.ask(policy, board.answer(0, 500)) == []  # waits in level 1
    assert begin(board, policy) is None
    assert begin(board, policy) is None
    order = [finish(board, policy, running)[0] for running in (1, 2, 3)]
    assert [(a.trajectory_id, a.priority) for a in order] == [(2, 0), (3, 0), (0, 1)]


def test_who_waited_long_enough_is_served_before_who_came_later():
    board, policy = Board((1,)), one_bucket(cmlfq_level_tokens=(5,), max_queue_length=1, cmlfq_ageing_s=30.0)
    begin(board, policy)
    board.ask(policy, board.finish_turn(0, last=False))
    begin(board, policy)
    board.ask(policy, board.answer(0, 500))
    board.state.now = 31.0
    assert begin(board, policy) is None
    (placed,) = finish(board, policy, 1)
    assert told(placed) == (0, 0, "all: no match, waited")


def one_bucket(**settings) -> Cmlfq:
    return router(cmlfq_buckets=(Bucket("all", (1, 2, 4), 1000),), **settings)


# -- fallback --------------------------------------------------------------------------------------------------


def test_no_room_stays_empty_while_one_waits():
    board, policy = Board((1, 4)), router(max_queue_length=1)
    begin(board, policy)
    assert told(begin(board, policy)) == (1, 0, "long: fallback from short")
    assert begin(board, policy) is None
    (placed,) = finish(board, policy, 1)
    assert told(placed) == (1, 0, "long: fallback from short")


def test_from_a_fallback_one_comes_home_by_agreement_only():
    board, policy = (
        Board((1, 4)),
        router([ended(1, 40, 10, 20)] * 3, max_queue_length=1),
    )
    begin(board, policy, 1)
    begin(board, policy, 1)
    finish(board, policy, 0)
    assert told(*turn(board, policy, 1)) == (0, 0, "short: agree 30/30")
    board, policy = Board((1, 4)), router(max_queue_length=1)
    begin(board, policy)
    begin(board, policy)
    finish(board, policy, 0)
    assert told(*turn(board, policy, 1)) == (1, 0, "long: no match")


def test_without_fallback_one_waits_for_its_own_bucket():
    board, policy = Board((1, 4)), router(max_queue_length=1, enable_fallback=False)
    begin(board, policy)
    assert begin(board, policy) is None
    (placed,) = finish(board, policy, 0)
    assert told(placed) == (0, 0, "short: no match, waited")


@pytest.mark.parametrize("fallback", [True, False])
def test_a_bucket_without_replicas_uses_all_others(fallback):
    board, policy = Board((1, 4)), router(enable_fallback=fallback)
    board.ask(policy, board.lose(0))
    assert told(begin(board, policy)) == (1, 0, "long: fallback from short")


def test_a_bucket_without_replicas_does_not_starve_behind_the_others():
    """On equal terms: who came first is served first, although the replica belongs to the other bucket."""
    evidence = [ended(1, 50), ended(2, 500)]
    board, policy = Board((1, 4)), router(evidence, max_queue_length=1)
    board.ask(policy, board.lose(0))
    begin(board, policy, 2)
    assert begin(board, policy, 1) is None
    assert begin(board, policy, 2) is None
    (first,) = finish(board, policy, 0)
    assert told(first) == (1, 0, "long: fallback from short")
    (second,) = finish(board, policy, 1)
    assert told(second) == (1, 0, "long: agree 500/500, waited")


def test_own_trajectories_go_before_those_of_other_buckets():
    evidence = [ended(1, 50), ended(2, 500)]
    board, policy = Board((1, 4)), router(evidence, max_queue_length=1)
    begin(board, policy, 1)
    begin(board, policy, 2)
    assert begin(board, policy, 1) is None
    assert begin(board, policy, 2) is None
    (placed,) = finish(board, policy, 1)
    assert (placed.trajectory_id, placed.replica_id) == (3, 1)


def test_a_replica_of_no_bucket_serves_where_nobody_else_can_and_keeps_what_it_serves():
    evidence = [ended(1, 40, 10, 20)] * 3
    board, policy = Board((1, 8)), router(evidence, cmlfq_buckets=(SHORT,), max_queue_length=1)
    begin(board, policy)
    assert told(begin(board, policy, 1)) == (1, 0, "short: fallback from short")
    finish(board, policy, 0)
    board.ask(policy, board.finish_turn(1, last=False))
    assert begin(board, policy).replica_id == 0
    assert told(*board.ask(policy, board.answer(1, 500))) == (
        1,
        0,
        "short: fallback from short",
    )  # still full
    finish(board, policy, 2)
    assert turn(board, policy, 1)[0].replica_id == 0  # by agreement, and there is room


def test_no_replica_at_all_is_waited_for():
    board, policy = Board((1,)), router()
    board.ask(policy, board.lose(0))
    assert begin(board, policy) is None
    placed = board.ask(
        policy, board.happens(ready(0, 1, board.does(act.StartReplica(ReplicaId(0), 1, 0, ""))))
    )
    assert told(*placed) == (0, 0, "short: no match, waited")


def test_a_trajectory_that_was_dropped_while_it_waited_is_passed_over():
    board, policy = Board((1,)), one_bucket(max_queue_length=1)
    for _ in range(3):
        begin(board, policy)
    board.does(act.DropTrajectory(1, DropReason.SURPLUS, ""))
    (placed,) = finish(board, policy, 0)
    assert placed.trajectory_id == 2


def test_memory_follows_what_is_live():
    """Trajectories that start and are dropped leave nothing behind, though no event tells of it."""
    board, policy = Board((1,)), one_bucket()
    for group in range(2_000):
        (trajectory,) = board.arrive(group)
        event = board.begin(trajectory)
        policy.on_event(0.0, event, board.state)
        board.does(act.DropTrajectory(trajectory, DropReason.SURPLUS, ""))
    assert len(policy._jobs) < 300


# -- learning --------------------------------------------------------------------------------------------------


def test_what_completes_is_learnt_at_the_next_rebuild():
    board, policy = Board((1, 4)), router(cmlfq_rebuild_interval=2)
    begin(board, policy, 7)
    finish(board, policy, 0, tokens=500)
    assert begin(board, policy, 8).reason == "short: no match"
    finish(board, policy, 1, tokens=700)
    assert told(begin(board, policy, 9)) == (1, 0, "long: agree 600/700")


@pytest.mark.parametrize(
    ("switch", "first", "second"),
    [
        ({}, "long: agree 300/300", "long: agree 150/150"),
        ({"cmlfq_use_prompt_id": False}, "long: agree 210/300", "short: disagree 100/150"),
        ({"cmlfq_use_turn": False}, "long: agree 225/300", "long: agree 225/300"),
    ],
)
def test_what_a_path_tells_apart_can_be_switched_off(switch, first, second):
    """Of prompt 1 there remain 300 tokens after the first return and 150 after the second; of prompt 2, 30 and 0."""
    evidence = [ended(1, 310, 10, 160)] * 2 + [ended(2, 40, 10, 40)]
    limits = (Bucket("short", (1, 2), 120), Bucket("long", (4,), 1000))
    board, policy = Board((1, 4)), router(evidence, cmlfq_buckets=limits, **switch)
    begin(board, policy, 1)
    assert turn(board, policy, 0)[0].reason == first
    assert turn(board, policy, 0)[0].reason.partition(":")[2] == second.partition(":")[2]


@pytest.mark.parametrize("part", ["tool", "outcome", "payload"])
def test_what_a_state_tells_apart_can_be_switched_off(part):
    """The evidence differs from what happens in one part of the state, and is found once that part is off."""
    different = {
        "tool": ToolReturn("editor", ToolStatus.SUCCESS, 5, 10),
        "outcome": ToolReturn("shell", ToolStatus.TIMEOUT, 5, 10),
        "payload": ToolReturn("shell", ToolStatus.SUCCESS, 50_000, 10),
    }[part]
    evidence = [CompletedTrajectory(1, 100, 710, (different,))]
    for on, why in ((True, "no match"), (False, "agree 700/700")):
        board, policy = Board((1, 4)), router(evidence, **{f"cmlfq_use_{part}": on})
        begin(board, policy, 1)
        assert turn(board, policy, 0)[0].reason == f"long: {why}"


# -- idle buckets ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("settings", "on_large"), [({}, 37), ({"cmlfq_spill_ratio": None}, 0), ({"enable_fallback": False}, 0)]
)
def test_a_crowded_bucket_spills_to_an_idle_one_before_it_is_full(settings, on_large):
    board, policy = Board((2, 4)), router(**settings)
    replicas = [begin(board, policy).replica_id for _ in range(60)]
    assert replicas[:8] == [0] * 8
    assert replicas.count(1) == pytest.approx(on_large, abs=1)


def test_one_that_has_spilled_returns_only_when_its_bucket_is_less_loaded():
    board, policy = Board((1, 4)), router([ended(3, 90, 10, 20)])
    for _ in range(8):
        begin(board, policy, 3)
    assert told(begin(board, policy, 3)) == (1, 0, "long: fallback from short")
    assert told(turn(board, policy, 8)[0]) == (1, 0, "long: agree 80/80, short is crowded")
    finish(board, policy, 0)
    assert turn(board, policy, 8)[0].replica_id == 0


def test_a_spill_ratio_below_one_is_refused():
    with pytest.raises(ValueError, match="cmlfq_spill_ratio must be at least 1, or null"):
        router(cmlfq_spill_ratio=0.5)
