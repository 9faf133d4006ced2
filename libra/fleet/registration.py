"""Validation of a pipeline's GPU layout before anything starts, so that only runnable ones join the pool.

The result is a `PipelineSpec`. GPU ids are sorted once, here, so the pool, driver and engines agree on each
replica's GPUs even if the ids have gaps. All of them must read that mapping from `ClusterSpec.ranks` rather
than compute it.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from math import isfinite
from typing import Final, TypeGuard

import numpy as np

from libra.core.errors import UserError
from libra.core.ranges import at_least
from libra.fleet.names import Role, pipeline_namespace
from libra.fleet.pipeline import ClusterSpec, MoveCosts, PipelineSpec, gpu_ranges, gpu_set

TP_INSIDE_NODE: Final = (2, 4, 8)
"""The TP sizes allowed besides 1 and multiples of the node size."""

MAX_GPUS: Final = 100_000
"""The maximum pool size, which is limited because GPU sets take one bit per GPU."""


@dataclass(frozen=True, slots=True)
class Pool:
    """The size of the GPU pool that pipelines share. GPU i is on node `i // gpus_per_node`."""

    num_nodes: int = 1
    gpus_per_node: int = 8

    def __post_init__(self) -> None:
        at_least(self, 1, "num_nodes", "gpus_per_node")
        if self.num_gpus > MAX_GPUS:
            raise ValueError(
                f"num_nodes: {self.num_gpus:,} GPUs exceed the pool size limit; use at most {MAX_GPUS:,}"
            )

    @property
    def num_gpus(self) -> int:
        """The total number of GPUs in the pool."""
        return self.num_nodes * self.gpus_per_node


class RegistrationRefused(UserError):
    """An error for an invalid field in a pipeline's registration.

    Attributes:
        field: The field's name. A caller that knows its location in the user's config reports that instead.
        pipeline_id: The offending pipeline, if several were checked together.
    """

    def __init__(self, field: str, problem: str, pipeline_id: str = "") -> None:
        super().__init__(f"{pipeline_id}{': ' if pipeline_id else ''}{field}: {problem}")
        self.field = field
        self.problem = problem
        self.pipeline_id = pipeline_id


def allocate_pipeline_id(kind: str, rng: np.random.Generator, taken: Collection[str] = ()) -> str:
    """Generate a pipeline id `<kind>_<12 hex digits>` that is not in `taken`.

    Raises:
        RegistrationRefused: If `kind` is blank or contains a colon.
    """
    check_pipeline_id(kind, "kind")
    while (pipeline_id := f"{kind}_{rng.bytes(6).hex()}") in taken:
        pass
    return pipeline_id


def check_pipeline_id(pipeline_id: object, field: str = "pipeline_id") -> None:
    """Raise `RegistrationRefused` unless the id is a non-blank string without colons.

    Colons separate the parts of the actor names and shared keys built from the id.
    """
    if not isinstance(pipeline_id, str) or not pipeline_id.strip():
        raise RegistrationRefused(field, f"{pipeline_id!r} must be text, and not empty")
    if ":" in pipeline_id:
        raise RegistrationRefused(field, f"{pipeline_id!r} must have no colon")


def register(
    pipeline_id: str,
    cluster_tp_configs: Mapping[str, int],
    cluster_device_mappings: Mapping[str, Sequence[int]],
    pool: Pool,
    *,
    ray_namespace: str | None = None,
    weight: float = 1.0,
    costs: MoveCosts | None = None,
) -> PipelineSpec:
    """Validate a pipeline's GPU layout and return its `PipelineSpec`.

    Args:
        cluster_tp_configs: The TP size of each role.
        cluster_device_mappings: Each role's GPU ids, in any order. Empty for `reward`, which runs on CPUs.
        ray_namespace: If given, it must match the namespace derived from the id.

    Raises:
        RegistrationRefused: For the first broken rule (docs/how-to/fleets.md lists them).
    """
    check_pipeline_id(pipeline_id)
    if ray_namespace is not None and ray_namespace != pipeline_namespace(pipeline_id):
        raise RegistrationRefused(
            "ray_namespace",
            f"{ray_namespace!r} must be {pipeline_namespace(pipeline_id)!r} to match the id",
        )
    if not (isfinite(weight) and weight > 0):
        raise RegistrationRefused("weight", f"{weight} must be above 0")
    roles = _validated_roles(cluster_tp_configs, cluster_device_mappings)
    clusters = {
        role: _validated_cluster(role, cluster_tp_configs[role], cluster_device_mappings[role], pool)
        for role in roles
        if _has_gpus(role, cluster_device_mappings[role])
    }
    spec = PipelineSpec(pipeline_id, clusters, weight, costs or MoveCosts())
    for role, cluster in clusters.items():
        outside = cluster.gpus & ~spec.rollout.gpus
        if outside:
            raise RegistrationRefused(
                f"cluster_device_mappings.{role}",
                f"GPUs {gpu_ranges(outside)} are not among those of {Role.ACTOR_INFER}, "
                f"{gpu_ranges(spec.rollout.gpus)}",
            )
    return spec


def _validated_roles(tp_configs: Mapping[str, int], mappings: Mapping[str, Sequence[int]]) -> list[Role]:
    """Check that the TP sizes and GPU lists cover the same valid roles, and return those in `Role` order."""
    for field, table in (("cluster_tp_configs", tp_configs), ("cluster_device_mappings", mappings)):
        if not table:
            raise RegistrationRefused(field, "is empty; name at least actor_infer")
        for name in table:
            if name not in list(Role):
                raise RegistrationRefused(f"{field}.{name}", f"no such cluster; known: {', '.join(Role)}")
    for name in mappings:
        if name not in tp_configs:
            raise RegistrationRefused(
                f"cluster_tp_configs.{name}", "is missing, and cluster_device_mappings has it"
            )
    for name, tp in tp_configs.items():
        if not _is_integer(tp) or tp < 1:
            raise RegistrationRefused(f"cluster_tp_configs.{name}", f"{tp!r} must be a whole number above 0")
        if name not in mappings:
            raise RegistrationRefused(
                f"cluster_device_mappings.{name}", "is missing, and cluster_tp_configs has it"
            )
    if Role.ACTOR_INFER not in mappings:
        raise RegistrationRefused(
            "cluster_device_mappings.actor_infer", "is missing; every pipeline rolls out"
        )
    return [role for role in Role if role in mappings]


def _has_gpus(role: Role, gpu_ids: Sequence[int]) -> bool:
    field = f"cluster_device_mappings.{role}"
    if role is Role.REWARD:
        if gpu_ids:
            raise RegistrationRefused(field, f"{list(gpu_ids)} must be empty: it runs on CPUs")
        return False
    if not gpu_ids:
        raise RegistrationRefused(field, "names no GPU")
    return True


def _validated_cluster(role: Role, tp: int, given: Sequence[object], pool: Pool) -> ClusterSpec:
    """Validate one role's GPU ids and TP size, and return its `ClusterSpec`."""
    field, tp_field = f"cluster_device_mappings.{role}", f"cluster_tp_configs.{role}"
    gpu_ids: list[int] = []
    for gpu_id in given:
        if not _is_integer(gpu_id):
            raise RegistrationRefused(field, f"{gpu_id!r} is not a GPU id; ids are whole numbers")
        if not 0 <= gpu_id < pool.num_gpus:
            raise RegistrationRefused(field, f"the pool has no GPU {gpu_id}; it has 0 to {pool.num_gpus - 1}")
        gpu_ids.append(gpu_id)
    gpu_ids.sort()
    twice = [gpu_id for gpu_id, following in pairwise(gpu_ids) if gpu_id == following]
    if twice:
        raise RegistrationRefused(field, f"GPU {twice[0]} is given twice")
    if len(gpu_ids) % tp:
        raise RegistrationRefused(field, f"{len(gpu_ids)} GPUs do not make whole ranks of {tp}")
    per_node = pool.gpus_per_node
    if tp > 1 and tp not in TP_INSIDE_NODE and tp % per_node:
        raise RegistrationRefused(
            tp_field, f"{tp} must be 1, 2, 4, 8 or whole nodes (a multiple of {per_node})"
        )
    for start in range(0, len(gpu_ids), tp):
        _check_rank(field, gpu_ids[start : start + tp], per_node)
    return ClusterSpec(tuple(gpu_ids), tp)


def _check_rank(field: str, gpu_ids: Sequence[int], per_node: int) -> None:
    """Check that a replica's GPUs are consecutive, and either lie in one node or fill whole nodes."""
    first, last, tp = gpu_ids[0], gpu_ids[-1], len(gpu_ids)
    problem = ""
    if last - first != tp - 1:
        problem = "which are no neighbours"
    elif first // per_node != last // per_node and (first % per_node or tp % per_node):
        problem = f"on several nodes of {per_node}"
    if problem:
        raise RegistrationRefused(
            field, f"a rank of {tp} would have GPUs {gpu_ranges(gpu_set(gpu_ids))}, {problem}"
        )


def _is_integer(value: object) -> TypeGuard[int]:
    return isinstance(value, int) and not isinstance(value, bool)
