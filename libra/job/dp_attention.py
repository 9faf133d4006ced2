"""Selection of plain TP or data-parallel attention for each rollout replica size, before planning.

The planner accepts only one layout per size, so the layout that generates a batch fastest is chosen. The
comparison assumes identical replicas on half of the GPUs, or on all of them under colocation.
"""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Final

import numpy as np

from libra.config.engine_layouts import spreads_experts, wide_sizes
from libra.core.errors import UserError
from libra.cost.hardware import Model, is_cpu, shares_kv_heads
from libra.cost.serving.sources import rollout_costs
from libra.cost.serving.step_time import ReplicaCost
from libra.job.problem import ROLLOUT_TP, with_replicas
from libra.job.resolved import Resolved
from libra.job.runnable.engines import dp_obstacle
from libra.planner.history import TrajectorySizes
from libra.planner.problem import Problem
from libra.planner.step_model import StepModel

_MIN_GAIN: Final = 0.05
"""The fraction of step time that data-parallel attention must save to be chosen, because its cost model rests
on fewer measurements than plain TP's.
"""

Layouts = Mapping[int, list[ReplicaCost]]
"""The cost models of the candidate parallel layouts, keyed by GPUs per replica and sorted by attention DP size."""


def layouts_of(resolved: Resolved, problem: Problem) -> Layouts:
    """Return cost models for the TP and DP-attention layouts that each replica size may use.

    The result is empty if the job's model or settings rule out choosing DP attention.
    """
    if not _may_choose_dp(resolved, problem):
        return {}
    sizes = {cost.tp for cost in problem.replicas}
    # Plain TP may not divide the attention heads at every multi-node size.
    if max(sizes) > problem.gpus_per_node:
        sizes.update(wide_sizes(problem.gpus_per_node, problem.num_nodes))
    found = {size: list(_layouts(resolved, problem, size)) for size in sorted(sizes)}
    return {size: costs for size, costs in found.items() if costs}


def with_best_layouts(resolved: Resolved, problem: Problem, sizes: TrajectorySizes) -> Problem:
    """Return the planner's input with the faster of TP and DP attention for each replica size.

    The input is unchanged if the job's model or settings rule out that choice.
    """
    layouts = layouts_of(resolved, problem)
    share = 1.0 if resolved.experiment.colocate else 0.5

    def seconds(cost: ReplicaCost) -> float:
        alone = replace(problem, model=_model_with(resolved, [cost]), replicas=(cost,))
        count = max(1.0, share * problem.num_gpus / cost.tp)
        step_s = StepModel(alone, sizes).prediction(0.0, np.array([count])).step_s
        return step_s * (1 - _MIN_GAIN) if cost.attention_ranks == 1 else step_s

    best = {cost.tp: cost for cost in problem.replicas}
    best |= {size: min(costs, key=seconds) for size, costs in layouts.items()}
    if list(best.values()) == list(problem.replicas):
        return problem
    chosen = replace(problem, model=_model_with(resolved, list(best.values())))
    return with_replicas(
        chosen, tuple(best.values()), resolved.experiment, resolved.policies["routing"].config
    )


def _may_choose_dp(resolved: Resolved, problem: Problem) -> bool:
    """Return whether the planner may choose data-parallel attention for this job.

    The job must serve an MoE model on GPUs and leave its replica sizes to the planner. It must also have no
    setting that rules out data-parallel attention, such as KV transfer or calibrated rollout costs.
    """
    experiment = resolved.experiment
    if not problem.model.num_experts or problem.constraints.named_tp or is_cpu(problem.gpu):
        return False
    costs = experiment.cost
    if costs.rollout.calibrations or costs.rollout.estimates == "tables" or costs.rollout.step_time_factors:
        return False
    if experiment.kv_transfer or experiment.heterogeneous_rollout.engine.num_redundant_experts:
        return False
    is_executors = experiment.trainer.implementation == "libra"
    return not (is_executors and dp_obstacle(resolved))


def _layouts(resolved: Resolved, problem: Problem, size: int) -> Iterator[ReplicaCost]:
    experiment = resolved.experiment
    rollout, config = experiment.heterogeneous_rollout, experiment.cost.rollout
    ranks = {1, problem.model.dp_of(size)}
    if spreads_experts(problem.model, size):
        ranks |= {size // tp for tp in ROLLOUT_TP if size % tp == 0}
    for dp in sorted(ranks):
        model = replace(problem.model, attention_dp=((size, dp),) if dp > 1 else ())
        with suppress(UserError):  # The model does not fit, or the TP size does not divide the heads.
            costs = rollout_costs(
                experiment.hardware_config, model, [size], rollout.gpu_memory_utilization, config
            )
            cost = rollout.engine.applied(costs, config, (problem.gpu, model))[size]
            has_room = cost.rank_capacity_tokens >= rollout.max_model_len + model.state_tokens(size)
            if has_room and shares_kv_heads(model, size):
                yield cost


def _model_with(resolved: Resolved, costs: list[ReplicaCost]) -> Model:
    ranks = sorted((cost.tp, cost.attention_ranks) for cost in costs if cost.attention_ranks > 1)
    return replace(resolved.experiment.model, attention_dp=tuple(ranks))
