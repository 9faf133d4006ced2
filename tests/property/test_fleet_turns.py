"""Whoever routes, and whenever a pool takes ranks and gives them back: rollouts end, and nothing of them is lost."""

from dataclasses import replace

import hypothesis.strategies as st
from hypothesis import HealthCheck, event, given, settings

from libra.core import events as ev
from libra.core.step import Step
from libra.fleet.member import Work
from libra.fleet.names import Role
from libra.fleet.pipeline import ClusterSpec, MoveCosts, PipelineSpec
from sim.fleet.tenant import WorkTimes
from sim.fleet.turns import TurnPipeline
from sim.model.clock import to_ticks
from sim.model.cluster import build_world
from tests.property.sim_experiments import GRAIN_S, Small, experiments, resolved_in, with_small_memory
from tests.support.examples import examples
from tests.support.turning import Host, workload_of

TIMES = WorkTimes(0.5, 1.0, lambda tokens, count: tokens / 1_000, 0.25, 0.5, 0.1)
COSTS = MoveCosts(sleep_s=0.25, wake_s=0.75)
MOVES = st.lists(st.tuples(st.integers(0, 3 * 64), st.integers(0, 3)), max_size=25)
"""(grains of time since the one before, rank): it is told to wake if it sleeps, and to sleep if it serves."""


def pipeline_of(folder, small: Small, num_rollouts: int) -> TurnPipeline:
    """Its workload in so many rollouts of one size (`total_steps`), fewer where it has fewer trajectories."""
    resolved = resolved_in(folder, small)
    spec = PipelineSpec("one", {Role.ACTOR_INFER: ClusterSpec((0,))}, costs=COSTS)
    pipeline = TurnPipeline(spec, resolved, build_world(resolved), TIMES)
    source, total = workload_of(pipeline), 0
    while (chunk := source.next_chunk()) is not None:
        total += chunk.num_trajectories
    num_rollouts = min(num_rollouts, total)
    experiment = replace(resolved.experiment, batch_size=total // num_rollouts, total_steps=num_rollouts)
    return replace(pipeline, rollout=replace(resolved, experiment=experiment))


def play(folder, small: Small, num_rollouts: int, moves: list[tuple[int, int]]) -> Host:
    """All rollouts, each trained on. After the last move every rank is woken that sleeps then."""
    host = Host(pipeline_of(folder, small, num_rollouts))
    host.build()
    at_s = 0.0
    for grains, rank in moves:
        at_s += grains * GRAIN_S
        host.clock.call_later(to_ticks(at_s), lambda rank=rank: host.toggle(rank % host.num_ranks))

    def wake_all() -> None:
        for rank in range(host.num_ranks):
            if rank not in host.awake:
                host.toggle(rank)
        if host.moving:  # one was on its way to sleep
            host.clock.call_later(to_ticks(1.0), wake_all)

    host.clock.call_later(to_ticks(at_s + 1.0), wake_all)
    for step in range(host.pipeline.rollout.experiment.total_steps):
        host.do(Work.DISPATCH, step)
        host.do(Work.ROLLOUT, step)
        host.train(step)
    return host


@settings(max_examples=examples(60), deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(small=experiments(faulty=False, training=False), num_rollouts=st.integers(1, 3), moves=MOVES)
def test_every_trajectory_comes_through_and_both_engines_agree(tmp_path_factory, small, num_rollouts, moves):
    steps: list[list[Step]] = []
    for engine in ("skip", "reference"):
        folder = tmp_path_factory.mktemp("turns")
        own = small.with_sim(engine=engine)
        host = with_small_memory(own, lambda own=own, folder=folder: play(folder, own, num_rollouts, moves))
        with_small_memory(own, host.check_replay)
        host.check_all_there(host.pipeline.rollout.experiment.total_steps, may_drop=True)
        steps.append(host.steps)
    assert repr(steps[0]) == repr(steps[1])
    event(f"aborted turns: {any(isinstance(step.event, ev.TurnFailed) for step in steps[0])}")
