"""Conversion of an experiment config into the resource planner's input."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from itertools import combinations
from typing import Any, Final

from libra.config.engine_layouts import wide_sizes
from libra.config.schema import DEFAULT_KINDS, ExperimentConfig
from libra.core.errors import UserError
from libra.cost.hardware import Gpu, Model, find_gpu, kv_capacity_tokens, shares_kv_heads
from libra.cost.serving.sources import rollout_costs
from libra.cost.serving.step_time import ReplicaCost
from libra.cost.sync import SyncCost
from libra.planner.problem import Problem, Routing, TrainerAbilities
from libra.policies.routing.cmlfq import CmlfqConfig
from libra.workloads.environment import episode_slots

ROLLOUT_TP: Final = (1, 2, 4, 8)
"""The rollout TP sizes that the planner considers by default."""

MAX_GPUS: Final = 20_000
"""The largest cluster that the planner accepts. Search cost grows with the GPU count, and 10,000 GPUs take
seconds.
"""

_UNBOUNDED_STALENESS: Final = 1000
"""A staleness limit that means unlimited, for runs without weight sync."""

ROUTING: Final[dict[str, Routing]] = {"cmlfq_cost": "by_length", "oracle": "by_length", "cmlfq": "evenly"}
"""The planner's model of the length-aware routers that do not distribute trajectories by replica size, based on
simulations (docs/reference/planner.md). `cmlfq` starts most trajectories in its smallest bucket, unless it
spills from crowded buckets.
"""


def planning_problem(
    experiment: ExperimentConfig,
    router: Any,
    abilities: TrainerAbilities | None = None,
    num_gpus: int = 0,
) -> Problem:
    """Build the resource planner's input (cluster, cost models and constraints) for an experiment.

    Args:
        router: The routing policy's config.
        abilities: What the backend's trainer supports, or None for the simulated trainer.
        num_gpus: Overrides the cluster size, as whole nodes of the configured size or part of one node.

    Raises:
        UserError: If the cluster or TP sizes are unsupported.
    """
    abilities = abilities or TrainerAbilities()
    num_nodes, per_node = _nodes(experiment, num_gpus)
    gpu, model = find_gpu(experiment.hardware_config), experiment.model
    rollout = experiment.heterogeneous_rollout
    trainer = experiment.trainer
    splits = abilities.transformer_engine and (
        trainer.attention == "flash" or trainer.implementation == "libra"
    )
    replicas = _replicas(experiment, gpu, model, per_node)
    limits = experiment.global_resource_planner.constraints()
    syncs = experiment.cost.sync.mode != "none"
    return Problem(
        gpu=gpu,
        model=model,
        num_nodes=num_nodes,
        gpus_per_node=per_node,
        replicas=replicas,
        trainer=trainer,
        train_cost=experiment.cost.train,
        sync=SyncCost(gpu, model, experiment.cost.sync, per_node, num_nodes == 1),
        batch_size=experiment.batch_size,
        max_concurrent_rollouts=experiment.max_concurrent_rollouts,
        max_head_offpolicyness=experiment.max_head_offpolicyness if syncs else _UNBOUNDED_STALENESS,
        sync_interval=experiment.sync_interval if syncs else 1,
        max_num_seqs=rollout.engine.max_num_seqs,
        longest_sequence_tokens=rollout.max_model_len,
        abilities=replace(abilities, transformer_engine=splits),
        routing=_routing(rollout.scheduling, router),
        constraints=replace(
            limits, mixes=_allowed_tp_combinations(router, [cost.tp for cost in replicas], rollout.enabled)
        ),
        whole_node_gpus=experiment.cluster.gpus_per_node,
        stream_training=experiment.stream_training,
        group_size=experiment.n_samples,
        max_batches_ahead=experiment.max_batches_ahead if syncs else None,
        waits_for_old=experiment.policies.training.get("on_stale", "wait") == "wait",
        filters_groups=bool(experiment.policies.training.get("dynamic_sampling")),
        recomputes_after_load=syncs
        and experiment.partial_rollout
        and not rollout.engine.keep_prefix_cache_on_load,
        max_num_batched_tokens=rollout.engine.max_num_batched_tokens,
        engine_memory=experiment.engine_memory,
        dispersed_kv=experiment.cost.rollout.dispersed_kv,
        slots=episode_slots(experiment.workload),
    )


def with_replicas(
    problem: Problem, replicas: tuple[ReplicaCost, ...], experiment: ExperimentConfig, router: Any
) -> Problem:
    """Return the planner's input with `replicas` as its candidate rollout replica types.

    Raises:
        UserError: If the routing policy's config, `router`, allows none of their TP sizes.
    """
    mixes = _allowed_tp_combinations(
        router, [cost.tp for cost in replicas], experiment.heterogeneous_rollout.enabled
    )
    return replace(problem, replicas=replicas, constraints=replace(problem.constraints, mixes=mixes))


def _nodes(experiment: ExperimentConfig, num_gpus: int) -> tuple[int, int]:
    """Return the node count and GPUs per node for `num_gpus` GPUs. 0 means the configured cluster."""
    cluster = experiment.cluster
    if (wanted := num_gpus or cluster.num_gpus) > MAX_GPUS:
        raise UserError(
            f"{wanted:,} GPUs exceed the planner's limit; use {MAX_GPUS:,} at most", key="cluster"
        )
    if num_gpus == 0:
        return cluster.num_nodes, cluster.gpus_per_node
    if 0 < num_gpus < cluster.gpus_per_node:
        return 1, num_gpus
    if num_gpus < 0 or num_gpus % cluster.gpus_per_node:
        raise UserError(
            f"{num_gpus} GPUs do not fill whole nodes of {cluster.gpus_per_node} (cluster.gpus_per_node); use "
            "a multiple"
        )
    return num_gpus // cluster.gpus_per_node, cluster.gpus_per_node


def _routing(scheduling: dict[str, Any], router: Any) -> Routing:
    """Return the planner's model of how the configured router distributes trajectories."""
    kind = scheduling.get("scheduler_type", DEFAULT_KINDS["routing"])
    if kind == "load_balance":
        return "by_size" if scheduling.get("load_balance_strategy") == "weighted" else "evenly"
    if isinstance(router, CmlfqConfig) and router.cmlfq_spill_ratio is not None and router.enable_fallback:
        return "by_size"
    return ROUTING.get(str(kind), "by_size")


def _allowed_tp_combinations(
    router: Any, tp_sizes: Sequence[int], may_differ: bool
) -> tuple[tuple[int, ...], ...]:
    """Return the combinations of TP sizes that the rollout and router configs allow, or () if all are allowed."""
    check = getattr(router, "check_replicas", None)
    mixes = [mix for size in range(1, len(tp_sizes) + 1) for mix in combinations(sorted(tp_sizes), size)]
    taken: list[tuple[int, ...]] = []
    for mix in mixes:
        if len(mix) > 1 and not may_differ:
            continue
        try:
            if callable(check):
                check(list(mix))
        except ValueError:
            continue
        taken.append(mix)
    if not taken:
        raise UserError(
            f"has no bucket for replicas of TP {', '.join(map(str, tp_sizes))}; fix its buckets",
            key="heterogeneous_rollout.scheduling",
        )
    return () if len(taken) == len(mixes) else tuple(taken)


def _replicas(
    experiment: ExperimentConfig, gpu: Gpu, model: Model, gpus_per_node: int
) -> tuple[ReplicaCost, ...]:
    """Return a cost model for each rollout TP size that fits, and that the planner may choose or the job uses."""
    rollout, planner = experiment.heterogeneous_rollout, experiment.global_resource_planner
    named = [*planner.allowed_rollout_tp, *planner.rollout_node_tp_pattern, *planner.force_rollout_tp_list]
    if misfit := planner.constraints().misfit(gpus_per_node):
        raise UserError(
            f"TP {misfit[0]} does not divide {misfit[1]}; among the allowed TP sizes and a node's "
            f"{gpus_per_node} GPUs, each must divide the next larger",
            key="global_resource_planner",
        )

    def replica_costs(tp_sizes: Iterable[int]) -> dict[int, ReplicaCost]:
        return rollout_costs(
            experiment.hardware_config,
            model,
            sorted(tp_sizes),
            rollout.gpu_memory_utilization,
            experiment.cost.rollout,
        )

    tp_sizes = {*named, *rollout.tp_list()}
    if not planner.allowed_rollout_tp:
        tp_sizes |= {tp for tp in ROLLOUT_TP if _succeeds(lambda tp=tp: replica_costs([tp]))}
        # Try multi-node replicas only if the experiment already has one.
        if max(rollout.tp_list()) > gpus_per_node:
            wide = wide_sizes(gpus_per_node, experiment.cluster.num_nodes)
            tp_sizes |= {tp for tp in wide if _succeeds(lambda tp=tp: replica_costs([tp]))}
    # Keep a size that vLLM cannot start only if the experiment explicitly requests it.
    tp_sizes = {tp for tp in tp_sizes if shares_kv_heads(model, tp) or tp in (*named, *rollout.tp_list())}
    utilization = rollout.gpu_memory_utilization
    fitting = [
        tp for tp in tp_sizes if _succeeds(lambda tp=tp: kv_capacity_tokens(gpu, model, tp, utilization))
    ]
    costs = replica_costs(fitting or tp_sizes)  # If no size fits, this call raises the explanation.
    return tuple(rollout.engine.applied(costs, experiment.cost.rollout, (gpu, model)).values())


def _succeeds(attempt: Callable[[], object]) -> bool:
    try:
        attempt()
    except UserError:
        return False
    return True
