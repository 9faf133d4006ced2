"""No run of any router, in any world, ends before its lower bound."""

import copy
import dataclasses
from math import isnan

import hypothesis.strategies as st
import pytest
from hypothesis import HealthCheck, event, given, settings, target

from libra.record.reader import Run
from sim.backend.cluster import build_backend
from tests.property.sim_experiments import experiments, run_in, trajectories
from tests.property.test_colocation import colocated
from tests.property.test_streaming import streamed
from tests.support.examples import examples

counter = iter(range(10**9))


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    return tmp_path_factory.mktemp("bounds")


@st.composite
def scheduled(draw):
    """A run that trains, with any staleness bound, and perhaps chunks, drops, skips, requeues or speculation."""
    split = experiments(training=True)
    small = draw(st.one_of(split, split.map(colocated), streamed()))
    tree = copy.deepcopy(small.tree)
    rollout, policies = tree["heterogeneous_rollout"], tree["policies"]
    staleness = draw(st.sampled_from([0, 0, 1, 2, 3, 4]))
    tree |= {"max_head_offpolicyness": staleness, "total_steps": staleness + draw(st.integers(2, 4))}
    if not staleness:
        tree["sync_interval"], policies["admission"] = 1, {"kind": "concurrency_and_staleness"}
    if draw(st.booleans()):
        policies["admission"] = {"kind": "tests.support.disturbing:Disturbs"}
    if chunk := draw(st.sampled_from([0, 0, 0, 1, 8, 40])):
        rollout["scheduling"] = {"scheduler_type": "tests.support.acting:Chunks", "max_tokens": chunk}
        rollout["engine"]["scheduling_policy"] = "fcfs"
    if draw(st.integers(0, 9)) == 9:
        rollout["engine"]["speculation"] = {"enabled": True}
    # Faults, sparse arrivals and long tool calls would hide an error in the bound on generation.
    trace = small.trace
    if draw(st.integers(0, 3)) < 3:
        tree["sim"] |= {"faults": {}, "tool_timeout_s": draw(st.sampled_from([1 / 64, 1.5]))}
        tree["workload"] = {"kind": "turns", "path": "trace.csv", "repeat": None}
        trace = draw(trajectories(arrivals=False))
    return dataclasses.replace(small, tree=tree, trace=trace)


def world_without_handovers(resolved, **options):
    """Weight syncs, sleeping and waking take no time, as the bound assumes."""
    backend = build_backend(resolved, **options)
    replicas = [dataclasses.replace(each, load_t=1, sleep_t=1, wake_t=1) for each in backend.replicas]
    trainer = dataclasses.replace(backend.trainer, publish_s=0.0)
    return dataclasses.replace(backend, replicas=replicas, trainer=trainer)


@settings(max_examples=examples(400, in_ci=25), deadline=None, suppress_health_check=list(HealthCheck))
@given(small=scheduled())
def test_no_schedule_ends_before_the_bound_on_its_own_batches(base, small):
    folder = base / str(next(counter))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("sim.runner.simulation.build_backend", world_without_handovers)
        _, figures = run_in(folder, small)
    bound_s = figures["schedule_bound_s"]
    if "speculation" in small.tree["heterogeneous_rollout"]["engine"]:
        assert isnan(bound_s)
    elif figures["num_train_steps"]:
        end_s = Run.open(folder / "run").train_steps["finished_s"].max()
        assert figures["makespan_bound_s"] <= bound_s <= end_s
        target(bound_s / end_s)
        event(f"gap below 10 %: {end_s < 1.1 * bound_s}")
        event(f"above the bound on the cheapest samples: {bound_s > figures['makespan_bound_s']}")


@settings(
    max_examples=examples(150),
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.data_too_large],
)
@given(small=experiments())
def test_no_run_ends_before_its_bound(base, small):
    folder = base / str(next(counter))
    bounds = []
    for engine in ("skip", "reference"):
        reason, figures = run_in(folder, small.with_sim(engine=engine), engine)
        known = figures["makespan_bound_s"] == figures["makespan_bound_s"]
        if known:
            assert figures["makespan_s"] >= figures["schedule_bound_s"] >= figures["makespan_bound_s"]
            assert figures["bound_gap"] >= 0
            for part in ("bound_longest_s", "bound_work_s"):
                assert 0 <= figures[part] <= figures["makespan_bound_s"]
        bounds.append(figures["makespan_bound_s"] if known else None)
    assert bounds[0] == bounds[1]
    event(f"known: {known}, ended: {reason}")
    if known:
        tight = "longest" if figures["bound_longest_s"] >= figures["makespan_bound_s"] else "other"
        event(f"gap below 10 %: {figures['bound_gap'] < 0.1}, {tight}")
    done = set(Run.open(folder / "skip").trajectories["place"]) & {"finished", "trained"}
    assert known == bool(done) or small.tree["train_gpus"]
