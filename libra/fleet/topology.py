"""Assignment of a pool's GPUs to each pipeline's training and rollout, and validation of the layout.

An unworkable layout is rejected before anything starts. Any number of pipelines can split the pool evenly
(`disjoint_split`) or list their GPUs explicitly. Two pipelines can also get their lists from the
`MILES_DUAL_*` environment variables, which `libra.config` reads. If none is set, each gets half the pool.
"""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final, Literal, TypeAlias

from libra.fleet.names import Role
from libra.fleet.pipeline import NO_GPUS, GpuSet, PipelineSpec, gpu_ranges
from libra.fleet.registration import Pool, RegistrationRefused

VARIABLES: Final = (
    ("MILES_DUAL_P1_TRAIN", "MILES_DUAL_P1_INFER"),
    ("MILES_DUAL_P2_TRAIN", "MILES_DUAL_P2_INFER"),
)
"""The environment variables with two pipelines' comma-separated training and rollout GPU ids. Set all or none."""

SpareRank: TypeAlias = Literal["none", "own", "pool"]
"""Which trainers' GPUs at least one rollout replica of each pipeline must stay clear of.

`own` keeps a pipeline's rollout running while it trains. `pool` does so whichever pipelines train, and
rejects two pipelines that together train on all GPUs. `none` lets a pipeline train on all of its rollout
GPUs.
"""

_IDS = re.compile(r"(\d+)(?:\s*-\s*(\d+))?", re.ASCII)


@dataclass(frozen=True, slots=True)
class GpuShare:
    """The ids of the GPUs on which one pipeline trains and rolls out."""

    train: tuple[int, ...]
    rollout: tuple[int, ...]


def read_gpu_ids(text: str, field: str, pool: Pool) -> tuple[int, ...]:
    """Parse a list of GPU ids and ranges, such as `0,1,2` or `0-15`, keeping order and duplicates.

    Empty items are skipped.

    Raises:
        RegistrationRefused: If an item is malformed or outside the pool.
    """
    gpu_ids: list[int] = []
    for part in filter(None, map(str.strip, text.split(","))):
        found = _IDS.fullmatch(part)
        if found is None:
            raise RegistrationRefused(field, f"{part!r} is not a GPU id; write 0,1,2 or 0-2")
        first, last = int(found[1]), int(found[2] or found[1])
        if last < first:
            raise RegistrationRefused(field, f"{part!r} runs backwards; write {last}-{first}")
        if last >= pool.num_gpus:
            raise RegistrationRefused(field, f"the pool has no GPU {last}; it has 0 to {pool.num_gpus - 1}")
        gpu_ids += range(first, last + 1)
    return tuple(gpu_ids)


def disjoint_split(
    pool: Pool, rollout_gpus: int, train_gpus: int, num_pipelines: int = 2
) -> tuple[GpuShare, ...]:
    """Give each pipeline its own block of `rollout_gpus` consecutive GPUs for rollout.

    A pipeline also trains on the first `train_gpus` GPUs of its block.

    Raises:
        RegistrationRefused: If the blocks do not cover the pool exactly, or `train_gpus` exceeds a block.
    """
    needed = num_pipelines * rollout_gpus
    if needed != pool.num_gpus:
        problem = (
            "the pool is too small"
            if needed > pool.num_gpus
            else f"{pool.num_gpus - needed} would be idle for ever"
        )
        raise RegistrationRefused(
            "rollout_gpus",
            f"{num_pipelines} pipelines with {rollout_gpus} each take {needed} of {pool.num_gpus} GPUs: {problem}; "
            f"change it, or name each pipeline's GPUs ({VARIABLES[0][0]} and the like)",
        )
    if train_gpus > rollout_gpus:
        raise RegistrationRefused(
            "train_gpus", f"{train_gpus} are more than the {rollout_gpus} GPUs that each pipeline has"
        )
    return tuple(
        GpuShare(tuple(range(at, at + train_gpus)), tuple(range(at, at + rollout_gpus)))
        for at in range(0, needed, rollout_gpus)
    )


def shares_of_variables(values: Mapping[str, str], pool: Pool) -> tuple[GpuShare, ...] | None:
    """Parse two pipelines' training and rollout GPU ids from the `MILES_DUAL_*` environment variables.

    Return None if all four variables are missing or blank in `values`.

    Raises:
        RegistrationRefused: If only some are set, or a value is invalid.
    """
    names = [name for pair in VARIABLES for name in pair]
    missing = [name for name in names if not values.get(name, "").strip()]
    if len(missing) == len(names):
        return None
    if missing:
        given = ", ".join(name for name in names if name not in missing)
        raise RegistrationRefused(", ".join(missing), f"not set, while {given} is; set all four or none")
    shares: list[GpuShare] = []
    for pair in VARIABLES:
        train, rollout = (read_gpu_ids(values[name], name, pool) for name in pair)
        for name, gpu_ids in zip(pair, (train, rollout), strict=True):
            if not gpu_ids:
                raise RegistrationRefused(name, f"{values[name]!r} names no GPU")
        shares.append(GpuShare(train, rollout))
    return tuple(shares)


def check_topology(specs: Iterable[PipelineSpec], pool: Pool, spare_rank: SpareRank = "own") -> None:
    """Check that each rollout replica fits in a node, and that rollout can continue during training.

    Args:
        spare_rank: Each pipeline needs one replica outside the GPUs of its `own` trainer, or of all trainers
            in the `pool`. `none` skips this check.

    Raises:
        RegistrationRefused: If either check fails.
    """
    specs = tuple(specs)
    trainers = NO_GPUS
    for spec in specs:
        trainers |= _train_gpus(spec)
    for spec in specs:
        name, rollout, own = spec.pipeline_id, spec.rollout, _train_gpus(spec)
        if rollout.tp > pool.gpus_per_node:
            problem = f"an engine of {rollout.tp} GPUs does not fit a node of {pool.gpus_per_node}"
            raise RegistrationRefused("cluster_tp_configs.actor_infer", problem, name)
        taken = {"none": NO_GPUS, "own": own, "pool": trainers}[spare_rank]
        if taken and all(rank & taken for rank in rollout.ranks):
            whose = "its own trainer" if spare_rank == "own" else "the trainers of all pipelines"
            problem = (
                f"{whose} would take GPUs of every rank of {rollout.tp} among {gpu_ranges(rollout.gpus)}; add GPUs, "
                "or change spare_rank"
            )
            raise RegistrationRefused("cluster_device_mappings.actor_infer", problem, name)


def _train_gpus(spec: PipelineSpec) -> GpuSet:
    cluster = spec.clusters.get(Role.ACTOR_TRAIN)
    return cluster.gpus if cluster else NO_GPUS
