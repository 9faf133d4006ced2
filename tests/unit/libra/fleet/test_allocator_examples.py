"""The worked examples of two pipelines on one pool: what the reference rule plans, and what ours does."""

from libra.fleet import events as ev
from libra.fleet.allocators.registry import make_allocator
from libra.fleet.view import FleetPlan
from tests.support.fleet_backend import FleetWorld, moved
from tests.unit.libra.fleet.pools import spec


def _backend(kind: str, num_gpus: int, a_tp: int = 1) -> FleetWorld:
    """Pipelines a and b reach all GPUs; the allocator is off."""
    backend = FleetWorld(num_gpus, make_allocator(kind))
    gpus = tuple(range(num_gpus))
    backend.add(spec("a", (), gpus, a_tp), spec("b", (), gpus))
    backend.switch.is_on = False
    return backend


def _e1(kind: str) -> tuple[FleetWorld, list[FleetPlan]]:
    """a: ranks of 2 GPUs, 3 of 4 serve, 40 of 100 done. b: 1 of 8 serves, 30 of 60 done. GPU 7 is idle."""
    backend = _backend(kind, 8, a_tp=2)
    backend.send(ev.DemandOpened("a", 0, 100), ev.DemandOpened("b", 0, 60))
    backend.wake("a", 0, 1, 2)
    backend.wake("b", 6)
    backend.run(
        20
    )  # as long as ranks are held; later b would be owed a rank for a turn, and get it back first
    backend.send(ev.ProgressReported("a", 0, 40, 100), ev.ProgressReported("b", 0, 30, 60))
    return backend, backend.decide()


def _e2(kind: str, a_done: int) -> tuple[FleetWorld, list[FleetPlan]]:
    """a has all 4 GPUs and has done so many of 100; b opens a demand of 100."""
    backend = _backend(kind, 4)
    backend.send(ev.DemandOpened("a", 0, 100))
    backend.wake("a", 0, 1, 2, 3)
    backend.run(60)
    backend.send(ev.ProgressReported("a", 0, a_done, 100))
    backend.send(ev.DemandOpened("b", 0, 100))
    return backend, backend.decide()


def test_e1_reference_gives_the_idle_gpu_and_is_content() -> None:
    """b is furthest below its share; a is at its goal."""
    backend, plans = _e1("gap_ratio")
    assert moved(plans) == [([], ["b7"])]
    assert not backend.send(ev.ProgressReported("a", 0, 40, 100))


def test_e1_ours_evens_out_the_gpus() -> None:
    """Four each: how much is left to do does not count."""
    backend, plans = _e1("fair_share")
    assert moved(plans) == [(["a0"], ["b7", "b0", "b1"])]
    assert not backend.run(1000)


def test_e2_reference_counts_who_has_not_been_served_twice() -> None:
    """30 against 100 + 100; and 30 against 100 when b has reported, which changes nothing."""
    backend, plans = _e2("gap_ratio", a_done=70)
    assert moved(plans) == [(["a0", "a1", "a2"], ["b0", "b1", "b2"])]
    assert not backend.send(ev.ProgressReported("b", 0, 0, 100))


def test_e2_ours_gives_half() -> None:
    """Once."""
    backend, plans = _e2("fair_share", a_done=70)
    assert moved(plans) == [(["a0", "a1"], ["b0", "b1"])]
    assert not backend.send(ev.ProgressReported("b", 0, 0, 100))
    assert not backend.run(1000)


def test_e3_reference_moves_one_rank_there_and_back() -> None:
    """Equal demand. An engine sleeps, wakes and sleeps for nothing."""
    backend, plans = _e2("gap_ratio", a_done=0)
    assert moved(plans) == [(["a0", "a1", "a2"], ["b0", "b1", "b2"])]
    assert moved(backend.send(ev.ProgressReported("b", 0, 0, 100))) == [(["b0"], ["a0"])]
    assert not backend.run(1000)


def test_e3_ours_moves_once() -> None:
    """And no more, whatever is reported and however long it lasts."""
    backend, plans = _e2("fair_share", a_done=0)
    assert moved(plans) == [(["a0", "a1"], ["b0", "b1"])]
    assert not backend.send(ev.ProgressReported("b", 0, 0, 100), ev.ProgressReported("a", 0, 10, 100))
    assert not backend.run(1000)


def test_e4_both_deal_the_idle_gpus_in_one_cycle() -> None:
    """Both have opened demand while nobody serves: the state in which pools without lasting demand hang."""
    for kind in ("gap_ratio", "fair_share"):
        backend = _backend(kind, 4)
        backend.send(ev.DemandOpened("a", 0, 4), ev.DemandOpened("b", 0, 4))
        plans = backend.decide()
        assert moved(plans) == [([], ["a0", "b1", "a2", "b3"])], kind
        assert not backend.run(1000), kind
