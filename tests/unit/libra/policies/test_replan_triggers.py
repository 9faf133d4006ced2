"""What asks for a new look at the plan: each trigger on a hand-made situation."""

import pytest

from libra.core import events as ev
from libra.core.ids import ReplicaId, TrajectoryId, WeightVersion
from libra.planner.config import PlannerConfig
from libra.policies.replanning.replan import Triggers
from tests.unit.libra.policies.board import Board


def triggers(board: Board, **settings) -> Triggers:
    given = {
        "plan_interval": 100,
        "warmup_steps": 0,
        "min_history_size": 2,
        "runtime_replan_cooldown_steps": 1,
    }
    return Triggers(PlannerConfig(**given | settings), max_concurrent_rollouts=1000, batch_size=16)


def finish(board: Board, triggers: Triggers, *output_tokens: int) -> None:
    """One group with one trajectory of a turn each."""
    for tokens in output_tokens:
        finish_group(board, triggers, tokens)


def finish_group(board: Board, triggers: Triggers, *output_tokens: int) -> None:
    """All samples of a prompt, a turn each."""
    members = board.arrive(1000 + board.next_trajectory, len(output_tokens))
    for trajectory, tokens in zip(members, output_tokens, strict=True):
        triggers.on_event(board.begin(trajectory), board.state)
        board.submit(trajectory)
        board.finish_turn(trajectory, last=True, output_tokens=tokens)
        triggers.on_event(board.happens(ev.TrajectoryFinished(trajectory, 1, 1.0)), board.state)


def step(
    triggers: Triggers, board: Board, version: int, *, train_s: float = 10.0, every_s: float = 10.0
) -> str:
    """All that is complete was trained on; what asks for a look, which then is taken."""
    if board.state.complete_groups:
        board.train(*board.state.complete_groups)
    end_s = version * every_s
    event = ev.TrainStepFinished(0, WeightVersion(version), 1000, 100, end_s - train_s, end_s)
    triggers.on_event(event, board.state)
    reason = triggers.asks(version, board.state)
    if reason:
        triggers.take_history(version, board.state)
    return reason


def test_the_first_look_is_after_the_warm_up_and_enough_history():
    board = Board((1,))
    asked = triggers(board, warmup_steps=3, min_history_size=4)
    finish(board, asked, 10, 10, 10)
    assert [step(asked, board, version) for version in (1, 2, 3)] == ["", "", ""]
    finish(board, asked, 10)
    assert step(asked, board, 4) == "interval"


def test_then_every_interval():
    board = Board((1,))
    asked = triggers(board, plan_interval=3)
    finish(board, asked, 10, 10)
    assert [step(asked, board, version) for version in range(1, 8)] == [
        "interval",
        "",
        "",
        "interval",
        "",
        "",
        "interval",
    ]


@pytest.mark.parametrize(
    ("later", "reason"), [([900, 1000, 1100] * 20, ""), ([2900, 3000, 3100] * 20, "drift")]
)
def test_lengths_that_differ_ask_before_the_interval(later, reason):
    board = Board((1,))
    asked = triggers(board)
    finish(board, asked, *[900, 1000, 1100] * 20)
    assert step(asked, board, 1) == "interval"
    finish(board, asked, *later)
    assert step(asked, board, 2) == reason


def test_the_samples_of_a_prompt_are_one_observation():
    """Prompts of 100 and 10,000 tokens, sixteen samples each: which of them come says nothing of the next."""
    board = Board((1,))
    asked = triggers(board)
    for version, longs in ((1, 10), (2, 16)):
        for number in range(20):
            tokens = 10_000 if number < longs else 100
            finish_group(board, asked, *[tokens] * 16)
        assert step(asked, board, version) == ("interval" if version == 1 else "")


def test_a_trainer_that_waits_asks_once():
    board = Board((1,))
    asked = triggers(board)
    finish(board, asked, 10, 10)
    assert step(asked, board, 1) == "interval"
    assert step(asked, board, 2, every_s=20.0) == "imbalance: rollout is slower"
    assert step(asked, board, 3, every_s=20.0) == ""
    asked.changed()
    assert step(asked, board, 4, every_s=20.0) == "imbalance: rollout is slower"


def test_what_lasts_hides_nothing_that_comes_later():
    board = Board((1,))
    asked = triggers(board)
    finish(board, asked, *[900, 1000, 1100] * 20)
    assert step(asked, board, 1) == "interval"
    assert step(asked, board, 2, every_s=20.0) == "imbalance: rollout is slower"
    places = board.state.replicas[ReplicaId(0)].max_num_seqs
    board.happens(ev.MetricsSampled((ReplicaId(0),), (places,), (places,), (0.5,)))
    assert step(asked, board, 3, every_s=20.0) == "queue"
    assert step(asked, board, 4, every_s=20.0) == ""
    finish(board, asked, *[2900, 3000, 3100] * 20)
    assert step(asked, board, 5, every_s=20.0) == "drift"


def test_gpus_that_came_free_ask_at_once_and_once():
    board = Board((1,))
    asked = triggers(board, runtime_replan_cooldown_steps=50)
    finish(board, asked, 10, 10)
    assert step(asked, board, 1) == "interval"
    asked.gpus_came_free()
    assert [step(asked, board, version) for version in (2, 3)] == ["given up", ""]


def test_nothing_but_the_interval_asks_where_online_replanning_is_off():
    board = Board((1,))
    asked = triggers(board, runtime_online_replanning=False)
    finish(board, asked, 10, 10)
    assert step(asked, board, 1) == "interval"
    assert step(asked, board, 2, every_s=50.0) == ""


def test_turns_that_wait_in_the_engines_ask():
    board = Board((1,))
    asked = triggers(board)
    finish(board, asked, 10, 10)
    assert step(asked, board, 1) == "interval"
    places = board.state.replicas[ReplicaId(0)].max_num_seqs
    board.happens(ev.MetricsSampled((ReplicaId(0),), (places,), (places,), (0.5,)))
    assert step(asked, board, 2) == "queue"


def test_the_history_has_what_each_trajectory_was_like():
    board = Board((1,))
    asked = triggers(board)
    (trajectory,) = board.arrive(0, tokens=100)
    asked.on_event(board.begin(trajectory), board.state)
    board.submit(trajectory)
    board.finish_turn(trajectory, last=False, output_tokens=30)
    asked.on_event(board.answer(TrajectoryId(trajectory), 170), board.state)
    board.submit(trajectory)
    board.finish_turn(trajectory, last=True, output_tokens=20)
    asked.on_event(board.happens(ev.TrajectoryFinished(trajectory, 2, 1.0)), board.state)
    assert step(asked, board, 1) == ""
    prompts, contexts, outputs, turns, waits = asked.take_history(1, board.state)
    assert (prompts, contexts, outputs) == ((100,), (190,), (50,))
    assert (turns, waits) == ((2,), (0.0,))
