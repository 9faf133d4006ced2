"""The order in which engines sleep, wake and get weights, and what errors leave behind."""

import pytest

from libra.core.errors import UserError
from libra.fleet.control import Coordinator, EngineState, EngineSteps, EngineWork


def _built(active: tuple[int, ...] = ()) -> Coordinator:
    coordinator = Coordinator("a", 3)
    coordinator.publish_cache_ready_step(-1)
    coordinator.bootstrap_active_engines(active)
    return coordinator


def _works(steps: EngineSteps) -> list[tuple[str, tuple[int, ...], int]]:
    return [(step.work.value, step.engines, step.step) for step in steps]


def test_routing_closes_before_memory_goes() -> None:
    """And memory is confirmed last."""
    coordinator = _built((0, 1))
    done = [work for work, _, _ in _works(coordinator.resize_infer(remove=[1]))]
    assert done == ["close_routing", "abort", "pause", "free_memory", "confirm_free"]
    assert coordinator.get_active_engines() == (0,)


def test_routing_opens_after_the_weights_published_last() -> None:
    """Step -1 before any training."""
    coordinator = _built()
    done = _works(coordinator.resize_infer(add=[2, 0]))
    assert done[1] == ("load_weights", (0, 2), -1)
    assert [work for work, _, _ in done][-2:] == ["resume", "open_routing"]
    assert coordinator.get_active_engines() == (0, 2)


def test_an_engine_on_its_way_up_loads_what_is_newest_then() -> None:
    """A step was published while it took its memory."""
    coordinator = _built()
    waking = coordinator.resize_infer(add=[0])
    assert next(waking).work is EngineWork.TAKE_MEMORY
    assert _works(coordinator.sync_base_weights_to_active(4)) == []
    assert next(waking).step == 4


def test_nobody_is_active_while_it_changes() -> None:
    """Neither on the way up nor down."""
    coordinator = _built((0,))
    for steps in (coordinator.resize_infer(remove=[0]), coordinator.resize_infer(add=[0])):
        for _ in steps:
            assert coordinator.get_active_engines() == ()


def test_a_sync_that_fails_lets_engines_go_on() -> None:
    """And the error is told."""
    coordinator = _built((0, 1))
    steps = coordinator.sync_base_weights_to_active(1)
    assert next(steps).work is EngineWork.PAUSE
    assert next(steps).work is EngineWork.LOAD_WEIGHTS
    assert steps.throw(OSError("broken")).work is EngineWork.RESUME
    with pytest.raises(OSError, match="broken"):
        next(steps)


def test_what_breaks_on_the_way_gets_no_turn() -> None:
    """It is neither active nor to be woken again."""
    coordinator = _built()
    steps = coordinator.resize_infer(add=[0])
    next(steps)
    with pytest.raises(OSError, match="broken"):
        steps.throw(OSError("broken"))
    assert coordinator.state(0) is EngineState.BROKEN
    with pytest.raises(UserError, match="wake engine 0: it is broken, not offloaded"):
        next(coordinator.resize_infer(add=[0]))


@pytest.mark.parametrize(
    ("remove", "add", "message"),
    [
        ((0,), (), "put to sleep engine 0: it is offloaded, not active"),
        ((), (0, 1), "wake engine 1: it is active, not offloaded"),
        ((), (7,), "it has engines 0 to 2"),
    ],
)
def test_engines_in_mixed_states_are_refused_whole(
    remove: tuple[int, ...], add: tuple[int, ...], message: str
) -> None:
    """Nothing has begun."""
    coordinator = _built((1,))
    with pytest.raises(UserError, match=message):
        next(coordinator.resize_infer(remove, add))
    assert [coordinator.state(engine) for engine in range(3)] == ["offloaded", "active", "offloaded"]


def test_nothing_wakes_before_weights_are_published() -> None:
    """Neither at the start nor later."""
    coordinator = Coordinator("a", 1)
    with pytest.raises(UserError, match="unpublished weights"):
        coordinator.bootstrap_active_engines([0])
    coordinator.bootstrap_active_engines([])
    with pytest.raises(UserError, match="no weights are published yet"):
        next(coordinator.resize_infer(add=[0]))
    with pytest.raises(UserError, match="built already"):
        coordinator.bootstrap_active_engines([])
