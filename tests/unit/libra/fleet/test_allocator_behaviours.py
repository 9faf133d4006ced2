"""What every pool has to do, under the reference rule and under ours, and what only ours does."""

import pytest

from libra.fleet import events as ev
from libra.fleet.allocators.registry import ALLOCATORS, make_allocator
from libra.fleet.events import SleepRank, WakeRank
from libra.fleet.names import Priority, Role
from libra.fleet.pipeline import MoveCosts, PipelineSpec, gpu_ids
from tests.support.fleet_backend import FleetWorld, moved
from tests.unit.libra.fleet.pools import spec

FOUR = (0, 1, 2, 3)
both = pytest.mark.parametrize("kind", ["gap_ratio", "fair_share"])
everyone = pytest.mark.parametrize("kind", ALLOCATORS)


def _backend(kind: str, *specs: PipelineSpec, num_gpus: int = 4, delay_s: float = 0.0) -> FleetWorld:
    backend = FleetWorld(num_gpus, make_allocator(kind), lambda: delay_s)
    backend.add(*specs)
    return backend


@everyone
def test_one_pipeline_alone_gets_all_idle_gpus(kind: str) -> None:
    """A01, A02: whether it has reported or only opened its demand."""
    backend = _backend(kind, spec("a", (), (0, 1)), num_gpus=2)
    assert moved(backend.send(ev.DemandOpened("a", 0, 100))) == [([], ["a0", "a1"])]
    assert not backend.view.free


@everyone
def test_nobody_wakes_without_open_demand(kind: str) -> None:
    """A03: unknown, and closed."""
    backend = _backend(kind, spec("a", (), FOUR))
    assert not backend.send(ev.Tick())
    assert not backend.send(ev.DemandOpened("a", 0, 10), ev.DemandClosed("a", 0))[1:]
    assert not backend.run(1000)


def test_progress_counts_not_the_target_it_was_opened_with() -> None:
    """A04, under the reference rule: 10 of 1,000 are left, so b is due nearly all."""
    backend = _backend("gap_ratio", spec("a", (), FOUR), spec("b", (), FOUR))
    backend.send(ev.DemandOpened("a", 0, 10), ev.ProgressReported("a", 0, 990, 1000))
    backend.send(ev.DemandOpened("b", 0, 100))
    assert (backend.of("a").active.bit_count(), backend.of("b").active.bit_count()) == (1, 3)


@both
def test_who_has_more_gives_to_who_starves(kind: str) -> None:
    """A05: the GPUs that wake are those that slept."""
    backend = _backend(kind, spec("a", (), FOUR), spec("b", (), FOUR))
    backend.send(ev.DemandOpened("a", 0, 100), ev.ProgressReported("a", 0, 0, 100))
    backend.run(60)
    (plan,) = backend.send(ev.DemandOpened("b", 0, 100))
    assert [move.rank for move in plan.sleep] == [move.rank for move in plan.wake]
    assert not backend.view.free


@everyone
def test_who_wants_nothing_takes_nothing(kind: str) -> None:
    """A06."""
    backend = _backend(kind, spec("a", (), FOUR), spec("b", (), FOUR))
    backend.send(ev.DemandOpened("a", 0, 100), ev.ProgressReported("a", 0, 0, 100))
    assert not backend.run(1000)
    assert not backend.of("b").active


def test_more_done_than_wanted_is_no_debt() -> None:
    """A08, A09, under the reference rule: nothing remains of a, so b is due all but the one rank that a keeps."""
    backend = _backend("gap_ratio", spec("a", (), FOUR), spec("b", (), FOUR))
    backend.send(ev.DemandOpened("a", 0, 100), ev.ProgressReported("a", 0, 150, 100))
    backend.send(ev.DemandOpened("b", 0, 100))
    assert (backend.of("a").active.bit_count(), backend.of("b").active.bit_count()) == (1, 3)


@everyone
def test_a_trainer_gets_idle_gpus(kind: str) -> None:
    """A11."""
    backend = _backend(kind, spec("a", (0, 1), FOUR))
    backend.train("a", 100)
    assert gpu_ids(backend.view.free) == (2, 3)


@everyone
def test_rollout_runs_beside_a_trainer(kind: str) -> None:
    """A12: of another pipeline, on the GPUs that are left."""
    backend = _backend(kind, spec("a", (0, 1), (0, 1)), spec("b", (), (2, 3)))
    backend.train("a", 100)
    backend.send(ev.DemandOpened("b", 0, 100))
    assert backend.of("b").active == 0b11
    assert not backend.view.free


@everyone
def test_who_wakes_waits_for_who_sleeps(kind: str) -> None:
    """Memory first."""
    backend = _backend(kind, spec("a", (0, 1), (0, 1)), spec("b", (), (0, 1)), num_gpus=2, delay_s=5.0)
    backend.run(100)
    backend.train("a", 10)
    backend.send(ev.DemandOpened("b", 0, 100))
    backend.run(20)
    for step in backend.steps:
        gpus = [
            backend.of(c.pipeline_id).ranks[c.rank].gpus for c in step.commands if isinstance(c, WakeRank)
        ]
        busy = [c for c in step.commands if isinstance(c, SleepRank)]
        assert not (gpus and busy)
    assert backend.of("b").active


def test_a_finished_pipeline_gives_all_its_ranks() -> None:
    """B1. Under the reference rule it keeps them for ever."""
    left = {}
    for kind in ("gap_ratio", "fair_share"):
        backend = _backend(kind, spec("a", (), FOUR), spec("b", (), FOUR))
        backend.send(ev.DemandOpened("a", 0, 100), ev.DemandClosed("a", 0))
        assert backend.of("a").active == 0b1111
        backend.send(ev.DemandOpened("b", 0, 100))
        backend.run(1000)
        left[kind] = backend.of("a").active.bit_count()
    assert left == {"gap_ratio": 4, "fair_share": 0}


def _blocked(kind: str) -> FleetWorld:
    """b rolls out on all GPUs but 0, which a's trainer has; c's trainer waits for all."""
    backend = _backend(kind, spec("a", (0,), (0,)), spec("b", (), FOUR), spec("c", FOUR, FOUR))
    backend.train("a", 500)
    backend.send(ev.DemandOpened("b", 0, 100))
    backend.train("c", 10)
    return backend


def test_a_gang_that_cannot_be_served_makes_nobody_sleep() -> None:
    """B2. Under the reference rule ranks sleep for nothing, and wake and sleep again with each report."""
    slept = {}
    for kind in ("gap_ratio", "fair_share"):
        backend = _blocked(kind)
        for completed in range(10):
            backend.send(ev.ProgressReported("b", 0, completed, 100))
        slept[kind] = sum(len(plan.sleep) for plan in backend.plans)
    assert slept["fair_share"] == 0
    assert slept["gap_ratio"] > 10


def test_a_gang_is_served_when_the_last_gpu_is_free() -> None:
    """And rollout has run until then."""
    backend = _blocked("fair_share")
    backend.run(499)
    assert backend.of("b").active == 0b1110
    (plan, back) = backend.run(12)
    assert [grant.cluster_id for grant in plan.grant] == ["c_actor_train"]
    assert len(plan.sleep) == 3
    assert len(back.wake) == 4


def _wide_under_churn(kind: str, **expected: float) -> float:
    """Seconds until a trainer of all GPUs is served while others train on one GPU each, again and again."""
    narrow = [spec(name, (gpu,), (gpu,)) for gpu, name in enumerate("abcd")]
    backend = _backend(kind, *narrow, spec("wide", FOUR, FOUR))
    for name in "abcd":
        backend.train(name, 10, **expected)
        backend.run(2)
    asked_s = backend.now_s
    backend.train("wide", 10)
    while backend.now_s < asked_s + 300 and "wide_actor_train" in backend.view.gangs:
        for name in "abcd":
            if f"{name}_actor_train" not in backend.view.gangs:
                backend.train(name, 10, **expected)
        backend.run(1)
    return backend.now_s - asked_s


def test_a_wide_trainer_is_not_passed_for_ever() -> None:
    """B3: it waits for those that train, and trains. Under the reference rule it starves."""
    assert _wide_under_churn("fair_share") <= 20
    assert _wide_under_churn("fair_share", expected_s=10.0) <= 20
    assert _wide_under_churn("gap_ratio") >= 300


def test_a_short_gang_fits_in_before_a_waiting_one() -> None:
    """Where everybody says how long it takes; a long one does not."""
    backend = _backend("fair_share", spec("a", (0,), (0,)), spec("b", (1,), (1,)), spec("c", (0, 1), (0, 1)))
    backend.train("a", 100, expected_s=100)
    backend.train("c", 10, expected_s=10)
    backend.train("b", 150, expected_s=150)
    assert gpu_ids(backend.view.free) == (1, 2, 3)
    backend.send(ev.RequestCancelled("b", Role.ACTOR_TRAIN))
    backend.train("b", 50, expected_s=50)
    assert gpu_ids(backend.view.free) == (2, 3)


def test_who_holds_what_a_gang_waits_for_can_go_on() -> None:
    """a has 0 and needs 1 as well before it gives back either; c waits for both. They would wait for each other."""
    critic = spec("a", (0,), (0, 1))
    clusters = {**critic.clusters, Role.CRITIC: spec("x", (1,), (1,)).clusters[Role.ACTOR_TRAIN]}
    backend = _backend("fair_share", PipelineSpec("a", clusters), spec("c", (0, 1), (0, 1)))
    backend.train("a", 100)
    backend.run(1)
    backend.train("c", 10)
    (plan,) = backend.send(ev.GpusRequested("a", Role.CRITIC, Priority.CRITIC_TRAINING))
    assert [grant.cluster_id for grant in plan.grant] == ["a_critic"]


def _served(backend: FleetWorld, names: str) -> dict[str, float]:
    """GPUs that served each pipeline, on average of some 8 hours. No turn is a multiple of the time between looks."""
    looks = 8 * 3600 // 17
    gpus = dict.fromkeys(names, 0.0)
    for _ in range(looks):
        backend.run(17.0)
        for name in names:
            gpus[name] += backend.of(name).serving_gpus.bit_count() / looks
    return gpus


def test_nobody_starves_where_pipelines_are_more_than_ranks() -> None:
    """B6: six on four GPUs have two thirds of one each. Under the reference rule the last two have none."""
    specs = [spec(name, (), FOUR) for name in "abcdef"]
    backend = _backend("fair_share", *specs)
    backend.send(*(ev.DemandOpened(name, 0, 10_000) for name in "abcdef"))
    assert _served(backend, "abcdef") == pytest.approx(dict.fromkeys("abcdef", 4 / 6), rel=0.1)
    reference = _backend("gap_ratio", *specs)
    for name in "abcdef":
        reference.send(ev.DemandOpened(name, 0, 100), ev.ProgressReported(name, 0, 0, 100))
    assert [reference.of(name).active.bit_count() for name in "abcdef"] == [1, 1, 1, 1, 0, 0]


@pytest.mark.parametrize(
    ("num_gpus", "weights"), [(3, (1, 1)), (1, (3, 1)), (2, (3, 1)), (4, (1, 1, 1)), (5, (2, 1, 1))]
)
def test_odd_ranks_go_round(num_gpus: int, weights: tuple[int, ...]) -> None:
    """By weight, on average, where GPUs do not divide evenly."""
    gpus = tuple(range(num_gpus))
    names = "abc"[: len(weights)]
    specs = [spec(name, (), gpus, weight=weight) for name, weight in zip(names, weights, strict=True)]
    backend = _backend("fair_share", *specs, num_gpus=num_gpus)
    backend.send(*(ev.DemandOpened(name, 0, 10_000) for name in names))
    due = {name: num_gpus * weight / sum(weights) for name, weight in zip(names, weights, strict=True)}
    assert _served(backend, names) == pytest.approx(due, rel=0.1)


def test_the_second_to_open_demand_is_served_before_the_first_reports() -> None:
    """B7. Under the reference rule the first gives nothing until it has reported."""
    served = {}
    for kind in ("gap_ratio", "fair_share"):
        backend = _backend(kind, spec("a", (), FOUR), spec("b", (), FOUR))
        backend.send(ev.DemandOpened("a", 0, 100))
        backend.run(60)
        backend.send(ev.DemandOpened("b", 0, 100))
        served[kind] = backend.of("b").active.bit_count()
    assert served == {"gap_ratio": 0, "fair_share": 2}


def test_a_rank_moves_only_where_that_pays() -> None:
    """a has three of four, and b one: b would end before a rank has slept and woken."""
    costs = MoveCosts(sleep_s=10, wake_s=15)
    for gpu_s, moves in ((0.25, False), (100.0, True)):
        backend = _backend("fair_share", spec("a", (), FOUR, costs=costs), spec("b", (), FOUR, costs=costs))
        backend.switch.is_on = False
        backend.send(ev.DemandOpened("a", 0, 100, 100.0), ev.DemandOpened("b", 0, 50, gpu_s))
        backend.wake("a", 0, 1, 2)
        backend.wake("b", 3)
        backend.run(1000)
        backend.decide()
        assert (backend.of("b").active.bit_count() > 1) == moves


def test_a_rank_that_has_just_woken_stays() -> None:
    """For min_hold_s, and the pool looks again by itself; a heartbeat in between does not make it forget."""
    backend = _backend("fair_share", spec("a", (), FOUR), spec("b", (), FOUR))
    backend.send(ev.DemandOpened("a", 0, 100))
    assert not backend.send(ev.DemandOpened("b", 0, 100))
    backend.send(ev.Heartbeat("a"))
    assert not backend.run(19)
    assert len(backend.run(1)) == 1


def test_ranks_wake_again_that_slept_for_a_cancelled_trainer() -> None:
    """It was cancelled while they were on their way; nothing else happens afterwards."""
    backend = _backend(
        "fair_share", spec("a", (), (0, 1)), spec("b", (0, 1), (0, 1)), num_gpus=2, delay_s=5.0
    )
    backend.run(100)
    backend.send(ev.DemandOpened("a", 0, 100))
    backend.run(100)
    backend.train("b", 100)
    backend.run(1)
    backend.send(ev.RequestCancelled("b", Role.ACTOR_TRAIN))
    backend.run(10)
    assert backend.of("a").active == 0b11


def test_fewest_tokens_are_lost() -> None:
    """Ranks 1 and 3 of a have least in flight."""
    backend = _backend("fair_share", spec("a", (), FOUR), spec("b", (), FOUR))
    backend.send(ev.DemandOpened("a", 0, 100), ev.RanksSampled("a", (900, 10, 800, 20)))
    backend.run(60)
    assert moved(backend.send(ev.DemandOpened("b", 0, 100))) == [(["a1", "a3"], ["b1", "b3"])]


def test_rollout_keeps_away_from_other_trainers() -> None:
    """Both reach all GPUs; a trains on 0 and 1, b on 2 and 3. Neither trainer disturbs the other's rollout."""
    backend = _backend("fair_share", spec("a", (0, 1), FOUR), spec("b", (2, 3), FOUR))
    backend.send(ev.DemandOpened("a", 0, 100))
    backend.run(60)
    backend.send(ev.DemandOpened("b", 0, 100))
    assert (backend.of("a").active, backend.of("b").active) == (0b0011, 0b1100)


def test_the_tail_of_a_rollout_needs_few_ranks() -> None:
    """One trajectory is to come, three ranks are another's."""
    backend = _backend("fair_share", spec("a", (), FOUR), spec("b", (), FOUR))
    backend.send(ev.DemandOpened("a", 0, 100), ev.DemandOpened("b", 0, 100))
    backend.run(100)
    busy, _ = gpu_ids(backend.of("a").active)
    backend.send(ev.RanksSampled("a", tuple(5 * (rank == busy) for rank in range(4))))
    backend.send(ev.ProgressReported("a", 0, 99, 100))
    assert backend.of("a").active == 1 << busy
    assert (backend.of("a").active.bit_count(), backend.of("b").active.bit_count()) == (1, 3)
