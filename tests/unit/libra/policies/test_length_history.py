"""What the planner is told of lengths: those that have finished, carried on by their trend."""

import numpy as np
import pytest

from libra.core import actions as act
from libra.core import events as ev
from libra.core.ids import ToolStatus, WeightVersion
from libra.policies.replanning.length_history import LengthHistory, Trend
from tests.unit.libra.policies.board import Board


def finish(board: Board, history: LengthHistory, group: int, *output_tokens: int, size: int = 0) -> None:
    members = board.arrive(group, size or len(output_tokens))
    for trajectory, tokens in zip(members, output_tokens, strict=False):
        history.on_event(board.begin(trajectory), board.state)
        board.submit(trajectory)
        board.finish_turn(trajectory, last=True, output_tokens=tokens)
        history.on_event(board.happens(ev.TrajectoryFinished(trajectory, 1, 1.0)), board.state)


def train(board: Board, history: LengthHistory, step: int) -> None:
    board.train(*board.state.complete_groups)
    event = ev.TrainStepFinished(0, WeightVersion(step), 1, 1, 0.0, 0.0)
    history.on_event(event, board.state)


def test_what_has_finished_is_what_is_expected_while_there_is_no_trend():
    board, history = Board((1,)), LengthHistory(3, ahead_steps=50, batch_size=1)
    finish(board, history, 1, 20, 50, 70)
    train(board, history, 1)
    assert history.expected(board.state)[2] == (20, 50, 70)
    assert history.mean_turn_tokens == 140 / 3


def test_of_a_long_history_the_planner_gets_a_fair_share():
    board, history = Board((1,), bound=100), LengthHistory(64, ahead_steps=0, batch_size=1)
    for group in range(16):  # in each the short ones finish first
        finish(board, history, group, *range(10, 170, 10))
    outputs = history.expected(board.state)[2]
    assert len(outputs) in (48, 64, 80)  # Whole groups.
    assert np.mean(outputs) == 85


def test_the_start_of_an_environment_is_waited_for_as_tools_are():
    board, history = Board((1,)), LengthHistory(3, ahead_steps=0, batch_size=1)
    (trajectory,) = board.arrive(1)
    board.state.now = 100.0
    asked = board.does(act.StartTrajectory(trajectory, ""))
    board.state.now = 154.0
    history.on_event(board.happens(ev.TrajectoryStarted(asked, trajectory)), board.state)
    board.submit(trajectory)
    board.finish_turn(trajectory, last=True)
    history.on_event(board.happens(ev.TrajectoryFinished(trajectory, 1, 1.0)), board.state)
    assert history.expected(board.state)[4] == (54.0,)


def test_it_is_settled_when_those_are_through_that_the_run_began_with():
    board, history = Board((1,)), LengthHistory(100, ahead_steps=0, batch_size=1)
    (slow,) = board.arrive(1)
    board.arrive(7)  # waits in the backlog
    history.on_event(board.begin(slow), board.state)
    finish(board, history, 2, 50)
    train(board, history, 1)
    finish(board, history, 3, 50)
    train(board, history, 2)
    assert not history.is_settled
    board.submit(slow)
    board.finish_turn(slow, last=True, output_tokens=900)
    history.on_event(board.happens(ev.TrajectoryFinished(slow, 1, 1.0)), board.state)
    board.begin(board.arrive(4)[0])
    train(board, history, 3)
    assert history.is_settled


def test_groups_that_only_await_the_trainer_keep_nobody_waiting():
    board, history = Board((1,)), LengthHistory(100, ahead_steps=0, batch_size=1)
    finish(board, history, 1, 50)
    board.train(1)
    finish(board, history, 2, 50)
    history.on_event(ev.TrainStepFinished(0, WeightVersion(1), 1, 1, 0.0, 0.0), board.state)
    assert board.state.complete_groups
    assert history.is_settled


def test_lengths_that_grow_are_carried_on():
    board, history = Board((1,), bound=100), LengthHistory(40, ahead_steps=9, batch_size=3)
    for step in range(1, 41):
        finish(board, history, step, *[round(100 * 1.02**step * spread) for spread in (0.9, 1.0, 1.1)])
        train(board, history, step)
    prompts, contexts, outputs, _, _ = history.expected(board.state)
    assert np.mean(outputs) == pytest.approx(100 * 1.02**50, rel=0.04)
    assert all(
        context >= prompt + out for prompt, context, out in zip(prompts, contexts, outputs, strict=True)
    )


def test_tool_outputs_and_latencies_that_drift_are_carried_on():
    board, history = Board((1,), bound=100), LengthHistory(40, ahead_steps=9, batch_size=1)
    for step in range(1, 41):
        (trajectory,) = board.arrive(step)
        history.on_event(board.begin(trajectory), board.state)
        board.submit(trajectory)
        board.finish_turn(trajectory, last=False, output_tokens=10)
        payload, context = round(100 * 1.02**step), board.state.trajectories[trajectory].prompt_tokens
        returned = ev.ToolReturned(
            trajectory, 0, "shell", ToolStatus.SUCCESS, payload, 0.98**step, context + payload
        )
        history.on_event(board.happens(returned), board.state)
        board.submit(trajectory)
        board.finish_turn(trajectory, last=True, output_tokens=10)
        history.on_event(board.happens(ev.TrajectoryFinished(trajectory, 2, 1.0)), board.state)
        train(board, history, step)
    sizes = history.sizes(board.state)
    assert set(sizes.output_tokens) == {20}
    assert sizes.fresh_tokens - sizes.prompt_tokens == pytest.approx(100 * 1.02**50, rel=0.04)
    assert sizes.waits_s == pytest.approx(0.98**50, rel=0.04)


def test_no_context_grows_beyond_what_replicas_take():
    board, history = Board((1,), bound=100), LengthHistory(40, ahead_steps=100, batch_size=1)
    longest = board.state.replicas[0].max_model_len
    for step in range(1, 30):
        finish(board, history, step, round(longest / 4 * 1.02**step))
        train(board, history, step)
    assert max(history.expected(board.state)[1]) == longest


def test_no_context_grows_beyond_where_episodes_are_seen_to_end():
    board, history = Board((1,), bound=100), LengthHistory(100, ahead_steps=20, batch_size=2)
    for step in range(1, 30):
        finish(board, history, step, round(100 * 1.04**step), 500)
        train(board, history, step)
    outputs = history.expected(board.state)[2]
    assert 200 < min(outputs) < max(outputs) == 500


def test_those_that_overtake_a_group_under_way_do_not_count_yet():
    board, history = Board((1,)), LengthHistory(100, ahead_steps=0, batch_size=2)
    finish(board, history, 1, 20, 900)
    finish(board, history, 2, 10, size=2)
    finish(board, history, 3, 30)
    train(board, history, 1)
    assert history.expected(board.state)[2] == (20, 900)


def test_noise_is_no_trend():
    rng, trend = np.random.default_rng(3), Trend()
    assert trend.change(10) == 0.0
    seen = []
    for step in range(200):
        trend.fade()
        for value in rng.normal(7.0, 1.0, 16):
            trend.add(step, value)
        seen.append(abs(trend.change(10)))
    assert np.mean(np.array(seen[5:]) == 0.0) > 0.9
    assert max(seen[20:]) < 0.15


def test_a_straight_line_is_followed():
    trend = Trend()
    for step in range(10):
        trend.add(step, 3.0 + 0.5 * step)
    assert trend.change(4) == pytest.approx(2.0)


def test_linear_growth_is_carried_on_without_overshooting():
    trend, rng = Trend(), np.random.default_rng(0)
    for step in np.repeat(np.arange(20), 64):
        trend.add(step, np.log(500 + 95 * step) + rng.normal(0, 0.3))
    true = (500 + 95 * 33) / (500 + 95 * 10)
    assert trend.linear_factor(10, 33) == pytest.approx(true, rel=0.15)
    assert np.exp(trend.change(23)) > 1.8 * true
