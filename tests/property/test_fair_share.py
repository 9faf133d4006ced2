"""What our allocator guarantees on any pool: it comes to rest, wastes nothing, starves nobody, and asks only for what
matters. Pools are run by the real controller; engines take as long as they like where time matters.
"""

import dataclasses
import random
from collections.abc import Sequence

import hypothesis.strategies as st
from hypothesis import given, settings

from libra.fleet import events as ev
from libra.fleet.allocators.draft import pick
from libra.fleet.allocators.registry import make_allocator
from libra.fleet.names import Role
from libra.fleet.pipeline import ClusterSpec, PipelineSpec
from tests.support.examples import examples
from tests.support.fleet_backend import CheckedFairShare, FleetWorld
from tests.support.fleet_pools import NUM_GPUS, pipelines

LOTS = 10_000
TURN_S = 225.0
"""Of pipelines that take 25 s to sleep and wake; the longest in these pools."""


@st.composite
def pools(draw: st.DrawFn, least: int = 1, prefix: str = "p", first: int = 0) -> list[PipelineSpec]:
    """Two to four pipelines, or so."""
    return [draw(pipelines(f"{prefix}{number}", first)) for number in range(draw(st.integers(least, 4)))]


def world_of(specs: Sequence[PipelineSpec], delay=lambda: 0.0, num_gpus: int = NUM_GPUS) -> FleetWorld:
    backend = FleetWorld(num_gpus, make_allocator("fair_share"), delay)
    backend.add(*specs)
    backend.run(100.0 * len(specs))
    return backend


def opened(backend: FleetWorld, specs: Sequence[PipelineSpec], target: int = LOTS) -> list[ev.FleetEvent]:
    return [ev.DemandOpened(one.pipeline_id, 0, target, 60.0) for one in specs]


def gpus_of(backend: FleetWorld) -> dict[str, int]:
    return {name: one.serving_gpus.bit_count() for name, one in backend.view.pipelines.items()}


@given(pools(least=2), st.data())
@settings(deadline=None)
def test_it_comes_to_rest(specs, data) -> None:
    """As long as nothing happens, there are no more plans than ranks. Nobody sleeps for nothing."""
    backend = world_of(specs)
    trained = data.draw(st.lists(st.sampled_from(specs), max_size=2, unique_by=lambda one: one.pipeline_id))
    events = opened(backend, data.draw(st.permutations(specs)))
    for event in events:
        plans = backend.send(event)
        assert len(plans) <= sum(len(one.ranks) for one in backend.view.pipelines.values())
        backend.run(data.draw(st.sampled_from([0.0, 40.0, 300.0])))
    for one in trained:
        backend.train(one.pipeline_id, 100.0)
    for plan in backend.plans:
        taken = [backend.of(move.pipeline_id).ranks[move.rank].gpus for move in plan.wake]
        taken += [specs_gpus(specs, grant.cluster_id) for grant in plan.grant]
        for move in plan.sleep:
            assert any(backend.of(move.pipeline_id).ranks[move.rank].gpus & gpus for gpus in taken), plan


def specs_gpus(specs: Sequence[PipelineSpec], cluster: str) -> int:
    (found,) = [
        one.clusters[role].gpus
        for one in specs
        for role in one.clusters
        if cluster == f"{one.pipeline_id}_{role}"
    ]
    return found


@given(pools(least=2), st.sampled_from([0.0, 1.0, 7.0]), st.booleans())
@settings(deadline=None, max_examples=examples(50))
def test_no_gang_waits_for_ever(specs, delay_s, known) -> None:
    """All train again at once, 10 s each. Nobody passes who could make another wait longer."""
    backend = world_of(specs, lambda: delay_s)
    backend.send(*opened(backend, specs))
    longest_s = 0.0
    for _ in range(150):
        for one in specs:
            if f"{one.pipeline_id}_actor_train" not in backend.view.gangs:
                backend.train(one.pipeline_id, 10.0, 10.0 if known else float("inf"))
        backend.run(2.0)
        waits = [
            backend.now_s - gang.requested_s
            for gang in backend.view.gangs.values()
            if gang.state == "waiting"
        ]
        longest_s = max([longest_s, *waits])
    assert longest_s <= len(specs) * (10.0 + 2 * delay_s + 2.0)


@given(pools(least=2), st.randoms(use_true_random=False))
@settings(deadline=None, max_examples=examples(50))
def test_nobody_waits_for_ever(specs, rng) -> None:
    """Even where pipelines are more than ranks. A turn is at most 12 of those: 4 GPUs to 1 of weight 3."""
    backend = world_of(specs, lambda: rng.choice([0.0, 1.0, 10.0]))
    backend.send(*opened(backend, specs))
    for _ in range(200):
        backend.run(100.0)
        waits_s = [backend.now_s - one.unserved_since_s for one in backend.view.pipelines.values()]
        assert max(waits_s) <= len(specs) * 12 * TURN_S


@given(pools(), st.data())
@settings(deadline=None)
def test_nothing_lies_idle_that_somebody_wants(specs, data) -> None:
    """Whatever has been opened, closed and trained before."""
    backend = world_of(specs)
    backend.send(*opened(backend, specs))
    for one in specs:
        if data.draw(st.booleans()):
            backend.send(ev.DemandClosed(one.pipeline_id, 0))
            backend.train(one.pipeline_id, data.draw(st.sampled_from([10.0, 1000.0])))
        backend.run(data.draw(st.sampled_from([0.0, 50.0])))
    for one in backend.view.pipelines.values():
        if one.demand.is_open:
            assert pick(one, backend.view.free & ~backend.view.promised) is None


@given(pools(least=2), st.integers(1, 8), st.integers(1, 8))
@settings(deadline=None)
def test_more_work_never_brings_fewer_gpus(specs, some, more) -> None:
    assert gpus_for_demand(specs, some) <= gpus_for_demand(specs, some + more)


def test_gpus_follow_demand_up_to_the_fair_share() -> None:
    """Two equal pipelines share eight GPUs, and the other one always has work."""
    clusters = {Role.ACTOR_INFER: ClusterSpec(tuple(range(8)), 1), Role.ACTOR_TRAIN: ClusterSpec((0,), 1)}
    specs = [PipelineSpec(name, clusters) for name in ("a", "b")]
    assert [gpus_for_demand(specs, target) for target in (1, 2, 3, 4, LOTS)] == [1, 2, 3, 4, 4]


def gpus_for_demand(specs: Sequence[PipelineSpec], target: int) -> int:
    """The GPUs that the first pipeline gets for `target` trajectories while the others want all they can get."""
    backend = world_of(specs)
    backend.switch.is_on = False
    backend.send(*opened(backend, specs[1:]), *opened(backend, specs[:1], target))
    backend.decide()
    return gpus_of(backend)[specs[0].pipeline_id]


@given(pools(least=2), st.permutations(["w", "x", "y", "z"]))
@settings(deadline=None)
def test_names_do_not_matter(specs, names) -> None:
    """The same plans under other names."""
    renamed = [dataclasses.replace(one, pipeline_id=name) for one, name in zip(specs, names, strict=False)]
    ranks = []
    for some in (specs, renamed):
        backend = world_of(some)
        backend.send(*opened(backend, some))
        backend.run(1000.0)
        ranks.append([one.active for one in backend.view.pipelines.values()])
    assert ranks[0] == ranks[1]


@given(st.permutations([1.0, 1.0, 2.0, 3.0]), st.integers(1, 3))
@settings(deadline=None)
def test_order_does_not_matter(weights, nodes) -> None:
    """On a pool that all reach, GPUs go by weight whoever came first."""
    gpus = tuple(range(7 * nodes))
    specs = [
        PipelineSpec(f"p{number}", {Role.ACTOR_INFER: ClusterSpec(gpus)}, weight)
        for number, weight in enumerate(weights)
    ]
    backend = world_of(specs, num_gpus=len(gpus))
    backend.switch.is_on = False
    backend.send(*opened(backend, specs))
    backend.decide()
    assert [one.serving_gpus.bit_count() for one in backend.view.pipelines.values()] == [
        round(weight) * nodes for weight in weights
    ]


@given(pools(least=2), st.integers(2, 10))
@settings(deadline=None)
def test_the_scale_of_demand_does_not_matter(specs, factor) -> None:
    """As long as there is work for all ranks."""
    ranks = []
    for target in (LOTS, LOTS * factor):
        backend = world_of(specs)
        for event in opened(backend, specs, target):
            backend.send(event)
            backend.run(300.0)
        ranks.append([one.active for one in backend.view.pipelines.values()])
    assert ranks[0] == ranks[1]


@given(pools(prefix="a"), pools(prefix="b", first=NUM_GPUS), st.data())
@settings(deadline=None)
def test_pools_that_share_nothing_do_not_notice_each_other(one, other, data) -> None:
    """The first decides the same with and without the second beside it."""
    backend, alone = world_of([*one, *other], num_gpus=2 * NUM_GPUS), world_of(one)
    backend.now_s = alone.now_s = 1000.0
    for spec in data.draw(st.permutations([*one, *other])):
        event = data.draw(st.sampled_from(["open", "train"]))
        for some in (backend, alone):
            if spec.pipeline_id in some.view.pipelines:
                some.send(*opened(some, [spec])) if event == "open" else some.train(spec.pipeline_id, 70.0)
        pause_s = data.draw(st.sampled_from([0.0, 20.0, 100.0, 400.0]))
        for some in (backend, alone):
            some.run(pause_s)
        for name, pipeline in alone.view.pipelines.items():
            assert backend.of(name).active == pipeline.active


@given(st.tuples(*[pipelines(f"p{number}", num_gpus=24) for number in range(8)]), st.integers(0, 2**32))
@settings(deadline=None, max_examples=examples(8))
def test_what_is_kept_between_decisions_changes_no_plan(specs, seed) -> None:
    """On a crowded pool, where most refusals outlast a decision and a move withdraws some in mid round."""
    rng = random.Random(seed)
    backend = FleetWorld(24, CheckedFairShare(), lambda: rng.choice([0.0, 1.0, 7.0]))
    backend.add(*specs)
    for _ in range(80):
        name = rng.choice(specs).pipeline_id
        demand = backend.of(name).demand
        if not demand.is_open:
            backend.send(ev.DemandOpened(name, demand.rollout_id + 1, 40, rng.choice([0.5, 60.0])))
        elif demand.remaining > 1:
            backend.send(ev.RanksSampled(name, tuple(rng.randrange(3) for _ in backend.of(name).ranks)))
            backend.send(
                ev.ProgressReported(name, demand.rollout_id, rng.randrange(demand.completed, 40), 40)
            )
        elif f"{name}_actor_train" not in backend.view.gangs:
            backend.send(ev.DemandClosed(name, demand.rollout_id))
            backend.train(name, 40.0, 40.0)
        backend.run(rng.choice([0.0, 5.0, 40.0]))
