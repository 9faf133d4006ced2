"""Streamed training, and a trainer's GPUs on loan to rollout, under random workloads, policies and faults."""

import copy
import dataclasses

import hypothesis.strategies as st
from hypothesis import HealthCheck, given, settings

from tests.property.sim_experiments import experiments, run_in
from tests.property.test_colocation import checked_run, colocated
from tests.support.examples import examples


@st.composite
def streamed(draw):
    """Split, colocated on all replicas, or colocated on the first ones."""
    small = draw(experiments(training=True))
    place = draw(st.sampled_from(["split", "all", "all", "first"]))
    if place != "split":
        small = colocated(small)
    tree = copy.deepcopy(small.tree)
    tree["stream_training"] = place != "first" or draw(st.booleans())
    tree["batch_size"] = tree["n_samples"] * draw(st.integers(2, 4))
    tree["max_concurrent_rollouts"] += 3
    tree["workload"] |= {"repeat": None} if "repeat" in tree["workload"] else {}
    if place != "split":
        tree["heterogeneous_rollout"]["instances"].append({"tp": 1, "count": 1})
        tree["train_gpus"] += place == "all"
        tree["trainer"] = {"train_tp_size": 1, "train_pp_size": 1}
    return dataclasses.replace(small, tree=tree)


@settings(
    max_examples=examples(180), deadline=None, derandomize=True, suppress_health_check=list(HealthCheck)
)
@given(small=streamed())
def test_every_accumulated_group_is_trained_in_its_step_and_the_run_replays(tmp_path_factory, small):
    folder = tmp_path_factory.mktemp("streamed")
    reason, figures = run_in(folder, small)
    checked_run(folder, small, reason)
    assert not figures["schedule_bound_s"] > figures["makespan_s"]
