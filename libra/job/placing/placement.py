"""Chooses the part of a job's GPU placement that it leaves open.

The planner chooses only the replicas. The trainer's GPUs then follow from them, and its layout from its GPUs, by
the same rules as if the user had written those down.
"""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace

from libra.config.schema import EngineConfig, ExperimentConfig
from libra.core.asynchrony import describe_limits
from libra.core.errors import UserError
from libra.core.layouts import gpus_of, instances_of
from libra.cost.hardware import find_gpu, find_model
from libra.job.choices import PLANNED
from libra.job.deriving.assembly import assemble, configs_of
from libra.job.deriving.memory import without_savings
from libra.job.dp_attention import with_best_layouts
from libra.job.placing.candidates import (
    SEQUENCES,
    Settings,
    cache_blocks,
    fitting,
    placed,
    trainers_beside,
)
from libra.job.placing.refusal import first_fitting
from libra.job.planning import problem_of, workload_sizes
from libra.job.spec.spec import INSTANCES, Spec
from libra.job.workload import with_mean_skipping
from libra.planner.plan import Plan
from libra.planner.search import solve
from libra.planner.sharing import best_shared


def derive_placement(spec: Spec) -> None:
    """Set the unset ones of `colocate`, `train_gpus` and the replicas. Raises UserError if no placement fits."""
    instances, train_gpus = spec.instances, spec.train_gpus
    if instances is None:
        spec.choose(_best_placement(spec), PLANNED)
    elif train_gpus is None:
        spec.choose(first_fitting(spec), PLANNED)
    elif spec.experiment.colocate is None:
        rollout_gpus = sum(each.num_gpus * each.count for each in instances)
        if train_gpus == rollout_gpus <= spec.cluster.num_gpus < 2 * rollout_gpus:  # They fit only together.
            spec.choose({"colocate": True}, PLANNED)
    if not spec.document.stored:
        _limit_sequences(spec)


def _best_placement(spec: Spec) -> Settings:
    first = first_fitting(spec)
    has_margin = fitting(spec, first).experiment.keeps_memory_margin()
    planned = _planned_replicas(spec, first) if spec.cluster.num_gpus > 1 else ()
    for replicas in (*planned, first[INSTANCES]):
        for trainer in trainers_beside(spec, sum(gpus_of(each) * each["count"] for each in replicas)):
            with suppress(UserError):  # The planner's memory model is coarser, so its plan may not fit.
                job = fitting(spec, settings := trainer | {INSTANCES: replicas})
                if job.experiment.keeps_memory_margin() or not has_margin:
                    return settings
    return first


def _planned_replicas(spec: Spec, first: Settings) -> Iterator[list[dict[str, int]]]:
    """Yield the replicas of the planner's best plans, starting with those that need no memory-saving settings.

    The job's memory savings therefore shape the placement only if nothing fits without them.

    Args:
        first: Any placement that fits, which makes the job valid enough to plan with.
    """
    for each in filter(None, (without_savings(spec, fitting(spec, first).experiment), spec)):
        for plan in _best_plans(each, first):
            yield instances_of(plan.rollout_tp, plan.attention_dp)


def _best_plans(spec: Spec, first: Settings) -> list[Plan]:
    """Return the best disaggregated and best colocated plans that the job allows, fastest first.

    Planning ignores the seed and the router, so that a sweep over either uses one placement throughout. The
    exception is a router that requires particular TP sizes.
    """
    neutral = placed(spec, first)
    neutral.experiment.seed = 0
    try:
        resolved = with_mean_skipping(assemble(neutral))
        sizes = workload_sizes(resolved)
        problem = with_best_layouts(resolved, problem_of(resolved), sizes)
    except UserError:  # There are no trajectory lengths to plan with, or too many GPUs for the planner.
        return []
    if not callable(getattr(resolved.policies["routing"].config, "check_replicas", None)):
        problem = replace(problem, routing="evenly")
    # A trainer whose layout is left open does not use context parallelism.
    limits = replace(problem.constraints, train_cp=(resolved.experiment.trainer.train_cp_size,))
    problem, colocate, train_gpus = (
        replace(problem, constraints=limits),
        spec.experiment.colocate,
        spec.train_gpus,
    )
    found: list[tuple[float, Plan]] = []
    if colocate is not True:
        with suppress(UserError):  # No disaggregated plan fits.
            pinned = replace(problem, constraints=replace(limits, train_gpus=train_gpus or limits.train_gpus))
            split = solve(pinned, sizes)
            found.append((split.prediction.step_s, split.plan))
    may_share = colocate is not False and train_gpus in (None, problem.num_gpus)
    if may_share and (shared := best_shared(problem, sizes, on_all_gpus=True)):
        found.append((shared[1].step_s, shared[0]))
    return [plan for _, plan in sorted(found, key=lambda each: each[0])]


def _limit_sequences(spec: Spec) -> None:
    """Lower `max_num_seqs` if vLLM would have too few cache blocks for that many sequences of a recurrent model."""
    with suppress(UserError):  # The job's checks report these errors.
        is_open = spec.experiment.heterogeneous_rollout.engine.max_num_seqs is None
        if is_open and find_model(spec.experiment.model_arch_config or "").state_tokens(1):
            blocks = cache_blocks(configs_of(spec.copy())[0])
            # A running sequence uses at least two blocks, so halving loses nothing and allows for estimation error.
            if blocks is not None and blocks < 2 * EngineConfig().max_num_seqs:
                spec.choose({SEQUENCES: max(1, blocks // 2)}, PLANNED)


def placement_note(experiment: ExperimentConfig) -> str:
    """Return a note that tells the user the chosen GPU placement, staleness and context length."""
    rollout, gpu = experiment.heterogeneous_rollout, find_gpu(experiment.hardware_config)
    engines = " and ".join(f"{each.count} x {each}" for each in rollout.instances)
    if rollout.engine.max_num_seqs != EngineConfig().max_num_seqs:
        engines += f" of {rollout.engine.max_num_seqs} sequences"
    return (
        f"note: chose {experiment.cluster.num_gpus} x {gpu.name}; engines {engines}; "
        f"trainer {experiment.train_layout()}, {'colocated' if experiment.colocate else 'on its own GPUs'}; "
        f"{_limits(experiment)}; a context of {rollout.max_model_len:,} tokens; "
        "--show-config lists the keys"
    )


def _limits(experiment: ExperimentConfig) -> str:
    if experiment.max_batches_ahead is None:
        return f"staleness {experiment.max_head_offpolicyness}"
    return describe_limits(experiment.max_batches_ahead, experiment.max_head_offpolicyness)
