"""Enumerates GPU placements of the trainer and rollout replicas, and checks whether they fit."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import accumulate, combinations
from math import prod
from typing import Any, Final

from libra.config.schema import ClusterConfig, ExperimentConfig
from libra.core.error_parts import Key
from libra.core.errors import UserError
from libra.job.choices import PLANNED
from libra.job.deriving.assembly import assemble, configs_of
from libra.job.deriving.asynchrony import batches_ahead
from libra.job.deriving.context import CONTEXT, NEW_TOKENS
from libra.job.problem import ROLLOUT_TP
from libra.job.resolved import Resolved
from libra.job.runnable.caches import state_blocks
from libra.job.runnable.engines import check_engine_tp
from libra.job.spec.spec import INSTANCES, Spec

SEQUENCES: Final = "heterogeneous_rollout.engine.max_num_seqs"
PLACEMENT_KEYS: Final = ("colocate", "train_gpus", INSTANCES)

Settings = dict[str, Any]


def candidates(spec: Spec) -> Iterator[Settings]:
    """Yield ways to divide the cluster between the trainer and the replicas, respecting the keys that are set.

    Placements with equal-sized replicas come first. Mixed sizes follow, because some routers need several TP
    sizes. An on-policy job tries colocation first, since a split would leave half of its GPUs idle.
    """
    if (instances := spec.instances) is not None:
        yield from trainers_beside(spec, sum(each.num_gpus * each.count for each in instances))
        return
    cluster, colocate = spec.cluster, spec.experiment.colocate
    within = [tp for tp in ROLLOUT_TP if cluster.gpus_per_node % tp == 0]
    across = [nodes * cluster.gpus_per_node for nodes in (2, 4, 8) if nodes <= cluster.num_nodes]
    mixes = [mix for count in range(2, len(within) + 1) for mix in combinations(within, count)]
    for kinds in ([(tp,) for tp in (*within, *across)], mixes):
        split = [] if colocate is True else list(_splits(spec, kinds))
        shared = [] if colocate is False else list(_colocations(spec, kinds))
        yield from (*split, *shared) if batches_ahead(spec) else (*shared, *split)


def _splits(spec: Spec, kinds: Sequence[tuple[int, ...]]) -> Iterator[Settings]:
    for train_gpus in _trainer_sizes(spec):
        for replicas in _replicas(kinds, spec.cluster.num_gpus - train_gpus):
            yield {"train_gpus": train_gpus, INSTANCES: replicas}


def _colocations(spec: Spec, kinds: Sequence[tuple[int, ...]]) -> Iterator[Settings]:
    for replicas in _replicas(kinds, spec.cluster.num_gpus):
        # A colocated trainer uses all the GPUs of the first replicas. It takes only some of them if asked to.
        shared = list(accumulate(each["tp"] for each in replicas for _ in range(each["count"])))
        if spec.train_gpus in (None, *(shared if spec.experiment.colocate else shared[-1:])):
            yield {"colocate": True, "train_gpus": spec.train_gpus or shared[-1], INSTANCES: replicas}


def trainers_beside(spec: Spec, rollout_gpus: int) -> Iterator[Settings]:
    """Yield trainer placements for replicas that use `rollout_gpus`: first on the free GPUs, then colocated.

    A disaggregated trainer takes all the free GPUs if it can, and otherwise only some of them.
    """
    colocate, left = spec.experiment.colocate, spec.cluster.num_gpus - rollout_gpus
    sizes = (
        [_pinned_size(spec)] if _pinned_size(spec) else [left, *_trainer_sizes(spec), *range(left, 0, -1)[:8]]
    )
    for train_gpus in () if colocate is True else dict.fromkeys(sizes):
        if 0 < train_gpus <= left:
            yield {"train_gpus": train_gpus}
    if colocate is not False:
        yield {"colocate": True, "train_gpus": spec.train_gpus or rollout_gpus}


def _pinned_size(spec: Spec) -> int:
    """Return the trainer's GPU count if the job or its planner fixes one, or else 0."""
    return spec.train_gpus or spec.experiment.global_resource_planner.fixed_train_gpus or 0


def _trainer_sizes(spec: Spec) -> list[int]:
    """Return the GPU counts to try for a disaggregated trainer, starting with about half of the cluster."""
    if pinned := _pinned_size(spec):
        return [pinned]
    cluster, trainer = spec.cluster, spec.experiment.trainer
    total = cluster.num_gpus
    layout = (trainer.train_tp_size, trainer.train_pp_size, trainer.train_cp_size, trainer.train_dp_size)
    stated = prod(max(1, size or 1) for size in layout)
    power = 1 << (total.bit_length() - 1)
    sizes = (total // 2, power, power // 2, 3 * total // 4, total - cluster.gpus_per_node, stated)
    return [size for size in dict.fromkeys(sizes) if size > 0]


def _replicas(kinds: Iterable[tuple[int, ...]], num_gpus: int) -> Iterator[list[dict[str, int]]]:
    """Yield one way to fill `num_gpus` with replicas for each combination of TP sizes in `kinds`.

    Each larger size gets one replica, and the smallest size takes the remaining GPUs. Combinations that do
    not fit are skipped.
    """
    for smallest, *larger in kinds:
        if (count := (num_gpus - sum(larger)) // smallest) > 0:
            yield [*({"tp": tp, "count": 1} for tp in reversed(larger)), {"tp": smallest, "count": count}]


def placed(spec: Spec, settings: Mapping[str, Any]) -> Spec:
    """Return a copy of the spec with `settings` applied to its unset keys."""
    spec = spec.copy()
    spec.choose(settings, PLANNED)
    return spec


def fitting(spec: Spec, settings: Mapping[str, Any]) -> Resolved:
    """Return the job with this placement. Raises UserError if it is invalid or does not fit in memory."""
    job = assemble(placed(spec, settings))
    job.experiment.require_trainer_fits()
    if spec.instances is None:
        _check_engines(job.experiment)
        blocks, wanted = (
            cache_blocks(job.experiment),
            spec.experiment.heterogeneous_rollout.engine.max_num_seqs,
        )
        if blocks is not None and wanted is not None and blocks < wanted:
            problem = (
                f"{wanted}, but vLLM needs a cache block for each sequence of this model, and no engine has more "
                f"than about {blocks}, so leave it out"
            )
            raise UserError(spec.error(SEQUENCES, problem), fix="or use more GPUs")
    return job


def _check_engines(experiment: ExperimentConfig) -> None:
    """Raise UserError if vLLM cannot start the replicas, or one of them cannot hold the longest sequence."""
    rollout, model = experiment.heterogeneous_rollout, experiment.model
    check_engine_tp(rollout.tp_list(), model)
    for tp, cost in experiment.rollout_costs().items():
        if cost.kv_capacity_tokens // model.dp_of(tp) - model.state_tokens(tp) < rollout.max_model_len:
            limit = Key(NEW_TOKENS if experiment.workload.kind == "environment" else CONTEXT)
            raise UserError(
                f"no engine has room for a sequence of {rollout.max_model_len:,} tokens",
                key=INSTANCES,
                fix=("lower ", limit, ", or use a smaller model or more GPUs"),
            )


def cache_blocks(experiment: ExperimentConfig) -> int | None:
    """Return the fewest cache blocks that an engine has, if vLLM needs one for each sequence of this model."""
    if experiment.hardware_config == "CPU":
        return None
    model, engine = experiment.model, experiment.heterogeneous_rollout.engine
    found = (
        state_blocks(model, tp, cost.kv_capacity_tokens * model.kv_bytes_per_token(tp), engine)
        for tp, cost in experiment.rollout_costs().items()
    )
    return min((each for each in found if each is not None), default=None)


def has_room_for(spec: Spec, context_tokens: int) -> bool:
    """Return whether some placement on the job's cluster holds this context, whichever one the job names."""
    spec = spec.copy()
    spec.unset(*PLACEMENT_KEYS, "colocated_engines", "stream_training", "trainer.train_dp_size")
    spec.experiment.global_resource_planner = type(spec.experiment.global_resource_planner)()
    spec.experiment.policies.planning = {}
    spec.experiment.heterogeneous_rollout.max_model_len = context_tokens
    for settings in candidates(spec):
        with suppress(UserError):
            experiment, _ = configs_of(placed(spec, settings))
            experiment.require_trainer_fits()
            _check_engines(experiment)
            if experiment.keeps_memory_margin():
                return True
    return False


def on_cluster(spec: Spec, cluster: ClusterConfig) -> Spec:
    """Return a copy of the spec with another cluster."""
    spec = spec.copy()
    spec.experiment.cluster.num_nodes, spec.experiment.cluster.gpus_per_node = (
        cluster.num_nodes,
        cluster.gpus_per_node,
    )
    return spec
