"""What is remembered of trajectories under way, and what a finished one leaves."""

from libra.core import actions as act
from libra.core import events as ev
from libra.core.ids import DropReason, ToolStatus
from libra.policies.prediction.history import CompletedTrajectory, Histories, ToolReturn
from tests.unit.libra.policies.board import Board


def test_a_finished_trajectory_leaves_its_returns_and_all_its_tokens():
    board, histories = Board(), Histories()
    (trajectory,) = board.arrive(7, 1, 100)
    histories.on_event(board.begin(trajectory), board.state)
    board.submit(trajectory)
    histories.on_event(board.finish_turn(trajectory, last=False, output_tokens=30), board.state)
    answer = board.answer(trajectory, 150)
    histories.on_event(answer, board.state)
    known = histories.of(trajectory)
    assert known is not None
    assert [r.output_tokens for r in known.returns] == [30]
    board.submit(trajectory)
    histories.on_event(board.finish_turn(trajectory, last=True, output_tokens=12), board.state)
    left = histories.on_event(board.happens(ev.TrajectoryFinished(trajectory, 2, 1.0)), board.state)
    returned = ToolReturn(answer.tool_name, ToolStatus.SUCCESS, answer.payload_tokens, 30)
    assert left == CompletedTrajectory(7, 100, 42, (returned,))
    assert len(histories) == 0


def test_dropped_trajectories_are_forgotten_in_the_end():
    board, histories = Board((1,) * 4, training=False), Histories()
    for group in range(600):
        dropped, finished = board.arrive(group, 2)
        for trajectory in (dropped, finished):
            histories.on_event(board.begin(trajectory), board.state)
        board.does(act.DropTrajectory(dropped, DropReason.SURPLUS, ""))
        board.submit(finished)
        histories.on_event(board.finish_turn(finished, last=True), board.state)
        histories.on_event(board.happens(ev.TrajectoryFinished(finished, 1, 1.0)), board.state)
        assert len(histories) <= 256
