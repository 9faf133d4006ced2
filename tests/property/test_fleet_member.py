"""A pipeline's own side under any interleaving: the trainer's GPUs go back once."""

from hypothesis import given, settings
from hypothesis import strategies as st

from libra.fleet import events as ev
from libra.fleet.pipeline_loops import Ended, Get, LoopConfig, Member, Operation, Running, Tell


@settings(deadline=None)
@given(st.integers(1, 21), st.booleans())
def test_gpus_go_back_once_wherever_training_ends(last: int, fails: bool) -> None:
    """Any operation of three steps fails or is cancelled."""
    member = Member("a", LoopConfig(num_rollouts=3, trajectories=8))
    member.rolled_out.update(range(3))
    held = [0]

    def perform(operation: Operation, ended: Ended) -> None:
        is_last = len(held) == last
        is_release = isinstance(operation, Tell) and isinstance(operation.event, ev.GpusReleased)
        held.append(held[-1] + (isinstance(operation, Get) and not is_last) - is_release)
        if fails or not is_last:
            ended(OSError("broken") if is_last else None)

    running = Running(member.training(), perform, lambda _: None)
    running.start()
    running.cancel()
    assert running.is_done
    assert set(held) <= {0, 1}
    assert held[-1] == 0
