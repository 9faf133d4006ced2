"""What tests of the learning routers share: evidence, and a trajectory's first turn."""

from libra.core import actions as act
from libra.core import events as ev
from libra.core.ids import FailureKind, ToolStatus
from libra.policies.prediction.history import CompletedTrajectory, ToolReturn
from libra.policies.routing.buckets import Bucket
from tests.unit.libra.policies.board import Board

BUCKETS = (Bucket("short", (1,), 100), Bucket("long", (4,), 10_000))


def completed(prompt: int, output_tokens: int, *so_far: int) -> CompletedTrajectory:
    """A finished trajectory, and what it had generated at each of its tool returns."""
    returns = tuple(ToolReturn("shell", ToolStatus.SUCCESS, 5, tokens) for tokens in so_far)
    return CompletedTrajectory(prompt, 100, output_tokens, returns)


def start(board: Board, policy, trajectory: int) -> int | None:
    """Start one; the replica of its first turn, `None` if it waits."""
    return replica_of(board.ask(policy, board.begin(trajectory)))


def replica_of(actions: list[act.Action]) -> int | None:
    """Where the only turn among the actions goes."""
    submits = [action for action in actions if isinstance(action, act.SubmitTurn)]
    assert len(submits) <= 1
    return submits[0].replica_id if submits else None


def turn(board: Board, policy, trajectory: int, output_tokens: int) -> int | None:
    """A turn ends and its tool returns; the replica of the next."""
    board.ask(policy, board.finish_turn(trajectory, last=False, output_tokens=output_tokens))
    return replica_of(board.ask(policy, board.answer(trajectory, 200)))


def end(board: Board, policy, trajectory: int, output_tokens: int = 10) -> list[act.Action]:
    """The last turn and the end; what follows."""
    actions = board.ask(policy, board.finish_turn(trajectory, last=True, output_tokens=output_tokens))
    return actions + board.ask(policy, board.happens(ev.TrajectoryFinished(trajectory, 1, 1.0)))


def abort(board: Board, policy, trajectory: int, output_tokens: int) -> list[act.Action]:
    """The turn comes back from an abort with so many tokens."""
    known = board.state.trajectories[trajectory]
    event = ev.TurnFailed(
        known.submit_id,
        trajectory,
        known.turn,
        known.replica_id,
        FailureKind.ABORTED,
        known.prompt_tokens,
        output_tokens,
        0,
        0,
        0,
        0,
        0,
        0,
        0.0,
        board.state.now,
    )
    return board.ask(policy, board.happens(event))


def fire(board: Board, policy, key: str) -> list[act.Action]:
    """The pending timer of that key comes due."""
    action_id, timer = next(
        (i, a) for i, a in board.state.pending.items() if isinstance(a, act.SetTimer) and a.key == key
    )
    board.state.now = max(board.state.now, timer.at_s)
    return board.ask(policy, board.happens(ev.TimerFired(action_id, key)))


def timers(board: Board) -> list[str]:
    """Keys of the timers that are set."""
    return [action.key for action in board.state.pending.values() if isinstance(action, act.SetTimer)]
