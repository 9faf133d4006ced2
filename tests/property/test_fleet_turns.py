"""Whoever routes, and whenever a pool takes ranks and gives them back: rollouts end, and nothing of them is lost."""

from dataclasses import replace
from types import SimpleNamespace

import hypothesis.strategies as st
from hypothesis import HealthCheck, assume, event, given, settings

from libra.core import events as ev
from libra.core.actions import Step
from libra.core.ids import EndReason
from libra.fleet.names import Role
from libra.fleet.pipeline import ClusterSpec, MoveCosts, PipelineSpec
from sim.backend.cluster import build_backend
from sim.engine.clock import to_ticks
from sim.fleet.pipeline import PipelinePlan
from sim.fleet.pipeline_model import work_times
from tests.property.sim_experiments import GRAIN_S, Small, experiments, resolved_in, run_in, with_small_memory
from tests.support.examples import examples
from tests.support.turning import Host

MOVES = st.lists(st.tuples(st.integers(0, 3 * 64), st.integers(0, 3)), max_size=25)
"""(grains of time since the one before, rank): it is told to wake if it sleeps, and to sleep if it serves."""


def plan_of(folder, small: Small) -> PipelinePlan:
    resolved = resolved_in(folder, small)
    backend = build_backend(resolved)
    costs = MoveCosts(sleep_s=0.25, wake_s=0.25 + work_times(resolved.experiment, 1).load_s)
    ranks = ClusterSpec(tuple(range(len(backend.replicas))))
    spec = PipelineSpec("one", {Role.ACTOR_INFER: ranks, Role.ACTOR_TRAIN: ClusterSpec((8,))}, costs=costs)
    return PipelinePlan(spec, resolved, backend, SimpleNamespace(yield_after_s=None, lease_s=0), None)


def play(folder, small: Small, moves: list[tuple[int, int]]) -> Host:
    """The whole run. After the last move every rank is woken that sleeps then."""
    host = Host(plan_of(folder, small))
    num_ranks = len(host.plan.backend.replicas)
    host.build()
    at_s = 0.0
    for grains, rank in moves:
        at_s += grains * GRAIN_S
        host.clock.call_later(to_ticks(at_s), lambda rank=rank: host.toggle(rank % num_ranks))

    def wake_all() -> None:
        for rank in range(num_ranks):
            if rank not in host.awake:
                host.toggle(rank)
        if host.moving:  # one was on its way to sleep
            host.clock.call_later(to_ticks(1.0), wake_all)

    host.clock.call_later(to_ticks(at_s + 1.0), wake_all)
    host.finish()
    return host


@settings(max_examples=examples(60, in_ci=5), deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(small=experiments(faulty=False, training=True), moves=MOVES)
def test_every_trajectory_comes_through_and_both_engines_agree(tmp_path_factory, small, moves):
    # In a pool, ranks wake with the newest weights, so trajectories must be allowed to mix them.
    small = replace(small, tree=small.tree | {"partial_rollout": True})
    assume(run_in(tmp_path_factory.mktemp("alone"), small)[0] is not EndReason.STALLED)
    steps: list[list[Step]] = []
    for engine in ("skip", "reference"):
        folder = tmp_path_factory.mktemp("turns")
        own = small.with_sim(engine=engine)
        host = with_small_memory(own, lambda own=own, folder=folder: play(folder, own, moves))
        with_small_memory(own, host.check_replay)
        host.check_all_there(may_drop=True)
        assert host.events(ev.RunEnding)[0].end_reason is not EndReason.STALLED
        steps.append(host.steps)
    assert repr(steps[0]) == repr(steps[1])
    event(f"aborted turns: {any(isinstance(step.event, ev.TurnFailed) for step in steps[0])}")
