"""Colocated runs under random workloads, policies and faults."""

import copy
import dataclasses

from hypothesis import HealthCheck, given, settings

from libra.core.ids import EndReason
from libra.record.reader import Run
from sim.validation.replay import replay
from tests.property.sim_experiments import Small, experiments, run_in
from tests.property.test_sim_runs import check_conservation, check_replicas, check_staleness
from tests.support.examples import examples


def colocated(small: Small) -> Small:
    tree = copy.deepcopy(small.tree)
    rollout = tree["heterogeneous_rollout"]
    rollout["engine"]["keep_prefix_cache_on_load"] = False
    tree |= {
        "colocate": True,
        "hardware_config": "H200",
        "model_arch_config": "Qwen3-4B",
        "train_gpus": sum(each["tp"] * each["count"] for each in rollout["instances"]),
        "sync_interval": 1,
        "rollout_weight_reload_strategy": "parallel",
    }
    return dataclasses.replace(small, tree=tree)


def checked_run(folder, small, reason):
    """The run's record, after the checks that hold wherever the trainer is placed."""
    run = Run.open(folder / "run")
    check_conservation(run, small)
    check_staleness(run, small)
    check_replicas(run)
    assert replay(folder / "run").difference == ""
    assert (run.pools.drop(columns="t_s") >= 0).all(axis=None)
    if not small.tree["sim"]["faults"].get("replica_loss"):
        assert reason in (EndReason.COMPLETED, EndReason.STEPS_DONE)
        if not small.tree["partial_rollout"]:
            trained = run.trajectories[run.trajectories["place"] == "trained"]
            assert (trained["staleness_min"] == trained["staleness_max"]).all()
    return run


@settings(max_examples=examples(60), deadline=None, derandomize=True, suppress_health_check=list(HealthCheck))
@given(small=experiments(training=True).map(colocated))
def test_rollout_and_training_never_overlap_and_the_run_replays(tmp_path_factory, small):
    folder = tmp_path_factory.mktemp("colocated")
    reason, _ = run_in(folder, small)
    run = checked_run(folder, small, reason)
    turns = run.events[run.events["type"] == "TurnFinished"]
    for step in run.events[run.events["type"] == "TrainStepFinished"].itertuples():
        assert not ((turns["submitted_s"] < step.finished_s) & (turns["finished_s"] > step.started_s)).any()
