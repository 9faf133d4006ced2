"""What an experiment's cluster is made of, and what may come to it while a run goes on."""

import hypothesis.strategies as st
import pytest
from hypothesis import given, settings

from libra.config.reading.tree import Document
from libra.core.errors import UserError
from libra.core.ids import NodeId, ReplicaId
from libra.job.resolve import resolve
from sim.backend.cluster import build_backend
from sim.backend.config import SimConfig

TREE = {
    "name": "cluster",
    "hardware_config": "H100",
    "model_arch_config": "Qwen3-8B",
    "cluster": {"num_nodes": 2, "gpus_per_node": 8},
    "train_gpus": 8,
    "max_head_offpolicyness": 4,
    "cost": {"profile": "generic"},
    "max_concurrent_rollouts": 64,
    "heterogeneous_rollout": {"instances": [{"tp": 2}, {"tp": 1}], "max_model_len": 4096},
    "workload": {"kind": "preset", "preset": "terminal_agent", "num_prompts": 4},
}


def world_of(**changes):
    return build_backend(resolve(Document(TREE | changes, {}), {"sim": SimConfig}))


def cluster_of(**changes):
    return world_of(**changes).cluster


def instances(*tps: int) -> dict:
    return {"heterogeneous_rollout": {"instances": [{"tp": tp} for tp in tps], "max_model_len": 4096}}


@settings(max_examples=25, deadline=None)
@given(tps=st.lists(st.sampled_from([1, 2, 4, 8]), min_size=1, max_size=8), data=st.data())
def test_trainer_and_replicas_share_the_nodes(tps, data):
    left = 32 - sum(tps)
    if left < 4:
        return
    train_gpus = data.draw(st.integers(1, left // 4)) * 4
    backend = world_of(
        cluster={"num_nodes": 4, "gpus_per_node": 8},
        train_gpus=train_gpus,
        trainer={"train_tp_size": 4},
        **instances(*tps),
    )
    has = list(backend.cluster.node_gpus)
    assert sum(has) == train_gpus
    for plan in backend.replicas:
        has[plan.node_id] += plan.tp
    assert max(has) <= 8
    assert len(has) == 4


def test_the_trainer_takes_the_last_nodes():
    assert cluster_of().node_gpus == (0, 8)
    assert cluster_of(train_gpus=12, trainer={"train_tp_size": 4}).node_gpus == (4, 8)
    assert cluster_of(train_gpus=4).node_gpus == (4, 0)  # where a whole node would stay


def test_a_replica_that_comes_later_is_as_if_it_had_been_there():
    later = cluster_of().replica(ReplicaId(9), 4, NodeId(1))
    (first,) = (plan for plan in world_of(**instances(4, 2, 1)).replicas if plan.tp == 4)
    assert (later.tp, later.spec, later.load_t, later.start_t) == (4, first.spec, first.load_t, first.start_t)
    for name in ("base", "per_context", "prefill_token", "attention"):
        assert getattr(later.cost, name) == getattr(first.cost, name)


def test_a_replica_that_cannot_be_is_refused_in_one_line():
    with pytest.raises(UserError, match=r"^tp 3 does not divide a node of 8 GPUs$"):
        cluster_of().replica(ReplicaId(9), 3, NodeId(0))


def test_a_degree_is_priced_by_the_source_of_the_others_or_not_at_all():
    measured = {"hardware_config": "H200", "model_arch_config": "Qwen3-14B", **instances(2, 1)}
    with pytest.raises(
        UserError, match=r"^tp 4 has no cost from the source that models tp 1 \(.*allow_mixed"
    ):
        cluster_of(**measured).replica(ReplicaId(9), 4, NodeId(0))
    mixed = cluster_of(**measured, cost={"rollout": {"allow_mixed": True}})
    assert mixed.replica(ReplicaId(9), 4, NodeId(0)).tp == 4


def test_a_larger_trainer_is_faster_and_one_that_does_not_fit_is_refused():
    trainers = cluster_of().trainers
    tp, pp, cp, dp, *rest = cluster_of().train_layout
    small, large = trainers.plan((tp, pp, cp, dp, *rest)), trainers.plan((tp, pp, cp, 2 * dp, *rest))
    assert large.step_s(10**6, 500) < small.step_s(10**6, 500)
    assert large.publish_s < small.publish_s
    with pytest.raises(UserError, match=r"^trainer: Qwen3-8B at DP 1 needs"):
        trainers.plan((1, 1, 1, 1, *rest))


def test_what_a_change_of_the_trainer_takes():
    trainers = cluster_of().trainers
    tp, pp, cp, dp, ep, etp, tokens = layout = cluster_of().train_layout
    joins = trainers.resize(layout, (tp, pp, cp, dp + 1, ep, etp, tokens), moves=True)
    restarts = trainers.resize(layout, (2 * tp, pp, cp, dp, ep, etp, tokens), moves=True)
    smaller_batches = trainers.resize(layout, (tp, pp, cp, dp, ep, etp, tokens // 2), moves=False)
    assert joins.boot_s > joins.stall_s > 0
    assert restarts.boot_s == 0
    assert restarts.stall_s > 10 * joins.stall_s
    assert smaller_batches.total_s == 0


def test_without_a_trainer_there_is_none_to_change():
    cluster = cluster_of(train_gpus=0)
    assert (cluster.train_layout, cluster.node_gpus, cluster.trainers) == ((), (), None)
