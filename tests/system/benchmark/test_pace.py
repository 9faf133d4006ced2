"""Libra's own method trains on what the default policies train on, and each of its parts does what it is for."""

from itertools import pairwise

import pytest

import sim
from libra.methods.pace import PaceAdmission, PaceRouter, PaceTraining
from tests.support.fake_run import run_fake

pytestmark = pytest.mark.filterwarnings("ignore::libra.core.errors.ResultWarning")

EXPERIMENT = {
    "name": "pace",
    "hardware_config": "H200",
    "model_arch_config": "Qwen3-4B",
    "cluster": {"num_nodes": 1, "gpus_per_node": 4},
    "colocate": True,
    "train_gpus": 4,
    "trainer": {"train_tp_size": 1, "train_pp_size": 1},
    "total_steps": 4,
    "batch_size": 32,
    "n_samples": 4,
    "max_concurrent_rollouts": 128,
    "max_head_offpolicyness": 0,
    "cost": {"profile": "generic"},
    "heterogeneous_rollout": {"instances": [{"tp": 1, "count": 4}], "max_model_len": 16384},
    "workload": {
        "kind": "preset",
        "preset": "dapo_math",
        "num_prompts": 16,
        "num_epochs": 4,
        "max_context_tokens": 16000,
    },
}
SHORT = {"workload.length_scale": 0.1}
AHEAD = {"start_ahead": {"enabled": True, "max_environments": 128}}


def trained(result):
    return result.trajectories.query("place == 'trained'")


@pytest.mark.parametrize("sets", [{}, AHEAD | {"stream_training": True}], ids=["plain", "ahead"])
def test_it_passes_the_test_kit(sets):
    experiment = EXPERIMENT | {"max_head_offpolicyness": 1, "batch_size": 16} if sets else None
    sim.check_policy(
        PaceRouter, admission=PaceAdmission, training=PaceTraining, experiment=experiment, set=sets
    )


@pytest.mark.parametrize(
    "sets",
    [
        {"total_steps": 3},  # ends within a block
        {"max_head_offpolicyness": 2, "max_concurrent_rollouts": 22},  # starts groups in part
        AHEAD | {"workload.preset": "r2e_gym", "total_steps": 3},
        {"start_ahead": {"enabled": True, "max_environments": 30}, "max_concurrent_rollouts": 30},
        {"start_ahead.enabled": True, "max_head_offpolicyness": 2, "partial_rollout": False},
    ],
)
def test_it_trains_on_the_same_samples_as_the_default_policies(sets):
    sets = SHORT | sets | {"stream_training": True, "policies.admission.beyond_last_step": False}
    own = {"kind": PaceAdmission, "beyond_last_step": False}
    default = sim.run(EXPERIMENT, set=sets)
    paced = sim.run(EXPERIMENT, PaceRouter, admission=own, training=PaceTraining, set=sets)
    ours, theirs = (
        trained(each).set_index("trajectory_id").output_tokens.sort_index() for each in (paced, default)
    )
    assert ours.equals(theirs)
    assert paced.summary["wasted_output_tokens"] == 0


def test_the_second_epoch_starts_with_the_prompts_that_were_longest():
    rows = trained(sim.run(EXPERIMENT, admission=PaceAdmission, set=SHORT))
    assert set(rows.query("train_step == 1").group_id) == set(range(8))
    before = rows.query("train_step <= 2").groupby("prompt_id").output_tokens.sum()
    third = set(rows.query("train_step == 3").prompt_id)
    assert third >= set(before.nlargest(5).index)  # The prompts' own tokens count too.
    assert third.isdisjoint(before.nsmallest(5).index)


def test_the_first_batch_has_the_groups_whose_environments_came_up_first():
    sets = SHORT | AHEAD | {"workload.preset": "r2e_gym", "total_steps": 2}
    result = sim.run(EXPERIMENT, admission=PaceAdmission, set=sets)
    rows, events = trained(result), result.record.events
    up_s = events.query("type == 'EnvironmentPrepared'").set_index("trajectory_id").t_s
    last_up_s = rows.trajectory_id.map(up_s).groupby(rows.group_id).max()
    assert set(rows.query("train_step == 1").group_id) == set(last_up_s.nsmallest(8).index) != set(range(8))


def test_the_router_shortens_a_rollout_whose_replicas_drain_unevenly():
    sets = {
        "model_arch_config": "Qwen3-30B-A3B",
        "colocate": False,
        "train_gpus": 0,
        "workload.num_epochs": 1,
    }
    sets |= {"cluster.gpus_per_node": 8, "heterogeneous_rollout.instances": [{"tp": 2, "count": 4}]}
    sets |= {"workload.max_new_tokens": 12000, "workload.num_prompts": 32}
    default, paced = (sim.run(EXPERIMENT, router, set=sets).summary for router in (None, PaceRouter))
    assert paced["output_tokens"] == default["output_tokens"]
    assert paced["makespan_s"] < 0.98 * default["makespan_s"]


def test_the_trainer_takes_gpus_back_only_near_the_end_of_a_batch():
    sets = {
        "stream_training": True,
        "batch_size": 128,
        "workload.num_prompts": 128,
        "sim.metrics_period_s": 1,
    }
    result = sim.run(
        EXPERIMENT, PaceRouter, training=PaceTraining, set=sets | {"workload.max_new_tokens": 6000}
    )
    actions = result.record.actions
    steps_s = actions.query("type == 'StartTrainStep'").t_s.tolist()
    chunks_s = actions.query("type == 'AccumulateGradients'").t_s
    first, *later = result.record.train_steps.streamed_s.tolist()
    assert (
        min(later) > 2 * first
    )  # The first step has no estimate, and gets only the replicas that ran empty.
    for began_s, ended_s in pairwise(steps_s):
        assert began_s + 0.5 * (ended_s - began_s) < chunks_s[chunks_s > began_s].min() < ended_s


def test_it_runs_in_the_executor(tmp_path):
    run = run_fake(
        tmp_path,
        "policies.admission={kind: 'libra.methods.pace:PaceAdmission'}",
        "policies.training={kind: 'libra.methods.pace:PaceTraining'}",
        "heterogeneous_rollout.scheduling={scheduler_type: 'libra.methods.pace:PaceRouter'}",
        "total_steps=3",
    )
    assert len(run.steps) == 3
