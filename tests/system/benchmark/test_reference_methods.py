"""Each reference of the benchmark uses all of its replicas, and those made of settings act as their papers describe.

The references with code of their own have their mechanisms' tests in `test_methods.py` and `test_pace.py`.
"""

import pytest

import sim
from libra import api
from libra.core.bookkeeping.apply import apply
from libra.core.bookkeeping.reduce import reduce
from libra.core.state import ClusterState
from sim.benchmarking import suite

pytestmark = pytest.mark.filterwarnings("ignore::libra.core.errors.ResultWarning")

METHODS = suite.references_for(suite.read_scenarios().values())
del METHODS[
    "cmlfq_router"
]  # It refuses the equal replicas of this job. The reference `cmlfq` has the same router.
BATCH = 64
JOB = {
    "hardware_config": "H100",
    "model_arch_config": "Qwen3-4B",
    "cluster": {"num_nodes": 3, "gpus_per_node": 8},
    "n_samples": 4,
    "batch_size": BATCH,
    "total_steps": 5,
    "max_head_offpolicyness": 1,
    "max_concurrent_rollouts": 2 * BATCH,
    "train_gpus": 8,
    "cost": {"profile": "generic"},
    "heterogeneous_rollout": {"max_model_len": 12288, "instances": [{"tp": 2, "count": 4}]},
    "workload": {
        "kind": "preset",
        "preset": "polytrace_math",
        "num_prompts": 400,
        "max_context_tokens": 12288,
    },
    "sim": {"metrics_period_s": 1},
}
COLOCATED = {"colocate": True, "cluster.num_nodes": 1}
SPLIT_ONLY = ["one_step", "cmlfq", "planner", "swap", "pool", "mixed_tp"]


def run(method, **more):
    return sim.run(JOB, set=METHODS[method] | more, seed=3)


def needless_idle_share(record):
    """Return the replicas' share of idle time while a turn waited, or while another had most of a batch."""
    state = ClusterState(training=True, max_head_offpolicyness=1, max_environments=8 * BATCH)
    idle_s = ready_s = last_s = 0.0
    for step in record.steps():
        loads = [each.num_turns for each in state.replicas_in(api.ReplicaStatus.READY) if not each.loading]
        waits = any(each.place is api.Place.READY for each in state.trajectories.values())
        ready_s += len(loads) * (step.now_s - last_s)
        if waits or max(loads, default=0) > 0.6 * BATCH:
            idle_s += loads.count(0) * (step.now_s - last_s)
        last_s = step.now_s
        reduce(state, step.now_s, step.event)
        for action_id, action in enumerate(step.actions, step.first_action_id):
            apply(state, action_id, action)
    return idle_s / ready_s


class FirstReplica:
    def __init__(self, config: api.AdmissionConfig, rng):
        pass

    def on_event(self, now, event, view):
        for replica in view.replicas_in(api.ReplicaStatus.READY)[:1]:
            for each in [each for each in view.trajectories.values() if each.place is api.Place.READY]:
                yield api.SubmitTurn(
                    each.trajectory_id, each.turn, replica.replica_id, each.prompt_tokens, 0, ""
                )


def test_the_measure_of_idleness_sees_a_router_that_uses_one_replica():
    assert needless_idle_share(sim.run(JOB, FirstReplica, set=COLOCATED).record) > 0.1


@pytest.mark.parametrize(
    ("method", "placement"),
    [
        *(pytest.param(each, {}, id=f"{each}-split") for each in METHODS),
        *(
            pytest.param(each, COLOCATED, id=f"{each}-colocated")
            for each in METHODS
            if each not in SPLIT_ONLY
        ),
    ],
)
def test_no_replica_is_idle_without_cause(method, placement):
    assert needless_idle_share(run(method, **placement).record) < 0.01


def trained(result):
    return result.trajectories.query("place == 'trained'")


def overlaps_a_step(result):
    """Return for each turn whether it ended while the trainer computed."""
    steps = result.record.train_steps[["started_s", "finished_s"]].to_numpy()
    return result.turns.finished_s.map(lambda at_s: any(start < at_s < end for start, end in steps))


def test_sync_never_generates_while_it_trains():
    result = run("sync")
    assert not overlaps_a_step(result).any()
    assert trained(result).staleness_max.max() == 0


def test_one_step_generates_the_next_batch_during_a_step_and_mixes_no_versions():
    result = run("one_step")
    assert overlaps_a_step(result).any()
    assert (trained(result).version_first == trained(result).version_last).all()
    assert trained(result).staleness_max.max() == 1


def test_pipelinerl_loads_weights_in_mid_turn_and_drops_nothing():
    result = run("pipelinerl")
    assert (trained(result).version_first < trained(result).version_last).any()
    assert result.summary["num_dropped"] == 0


def test_april_starts_two_batches_trains_the_first_groups_to_complete_and_resumes_the_others():
    result = run("april", **COLOCATED, max_head_offpolicyness=4)
    rows, first_step_s = result.trajectories, result.record.train_steps.started_s.iloc[0]
    early = rows[rows.started_s < first_step_s]
    assert len(early) == 2 * BATCH
    groups = early.groupby("group_id").agg(ended_s=("finished_s", "max"), step=("train_step", "min"))
    in_order = groups.sort_values("ended_s").step.tolist()
    assert set(in_order[: BATCH // 4]) == {min(in_order)}
    assert set(early.place) == {"trained"}
    assert (early.version_first < early.version_last).any()


def test_built_in_computes_gradients_before_the_batch_is_complete():
    result = run("built_in", **COLOCATED, max_head_offpolicyness=0)
    assert (result.record.train_steps.streamed_s > 0).all()
    assert trained(result).staleness_max.max() == 0


def test_mixed_tp_runs_replicas_of_several_sizes():
    result = run("mixed_tp")
    used = result.record.replicas.query("replica_id in @result.turns.replica_id")
    assert used.tp.nunique() > 1
