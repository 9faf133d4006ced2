"""Roles, GPU request priorities and actor names for pipelines that share a GPU pool.

External training scripts rely on the same names.
"""

from enum import IntEnum
from typing import Final

from libra.core.errors import UserError
from libra.core.ids import Word


class Role(Word):
    """The role of a cluster (worker group) in an RL pipeline.

    Only `ACTOR_INFER`, the rollout cluster, is elastic: it can serve with a subset of its replicas.
    """

    ACTOR_TRAIN = "actor_train"
    ACTOR_INFER = "actor_infer"
    CRITIC = "critic"
    REFERENCE = "reference"
    REWARD = "reward"


GPU_ROLES: Final = (Role.ACTOR_TRAIN, Role.ACTOR_INFER, Role.CRITIC, Role.REFERENCE)
"""The roles that use GPUs. `REWARD` may be registered, but runs on CPUs and is never scheduled."""


class Priority(IntEnum):
    """The priority of a GPU request. Lower values are more urgent, though an allocator may ignore that.

    Requests other than `GENERATION` are gang-scheduled: all-or-nothing, on specific GPUs, and never
    preempted.
    """

    INITIALIZATION = 0
    ACTOR_TRAINING = 1
    CRITIC_TRAINING = 2
    OLD_LOG_PROBS = 3
    REF_LOG_PROBS = 4
    VALUE_COMPUTE = 5
    GENERATION = 6


def cluster_id(pipeline_id: str, role: Role) -> str:
    """Return a worker group's id, `<pipeline_id>_<role>`. Raise `UserError` if the role uses no GPUs."""
    if role not in GPU_ROLES:
        raise UserError(f"cluster {pipeline_id}_{role}: {role} has no GPUs and is never scheduled")
    return f"{pipeline_id}_{role}"


def split_cluster_id(cluster: str) -> tuple[str, Role]:
    """Split `<pipeline_id>_<role>` into its two parts, or raise `UserError` if it is malformed.

    The pipeline id may itself contain underscores.
    """
    for role in GPU_ROLES:
        pipeline_id, found, rest = cluster.rpartition(f"_{role}")
        if found and not rest and pipeline_id:
            return pipeline_id, role
    raise UserError(f"cluster {cluster!r}: must be <pipeline>_<role> with role {', '.join(GPU_ROLES)}")


def pipeline_namespace(pipeline_id: str) -> str:
    """Return the Ray namespace that contains all of a pipeline's actors."""
    return f"pipeline_{pipeline_id}_NS"


def coordinator_name(pipeline_id: str) -> str:
    """Return the name of the Ray actor that adds and removes a pipeline's rollout replicas.

    This name and the pipeline's namespace suffice to find the actor.
    """
    return f"rlix:coordinator:{pipeline_id}"


def pipeline_actor_name(pipeline_id: str) -> str:
    """Return the name of the actor that owns a pipeline's trainer and engines."""
    return f"rlix:pipeline:{pipeline_id}"


def rollout_base_port(index: int) -> int:
    """Return the first of the 1,000 ports reserved for the engines of pipeline number `index`.

    Raises:
        UserError: If `index` is not between 1 and 49.
    """
    port = 15_000 + 1_000 * index
    if index < 1 or port + 1_000 > 65_536:
        raise UserError(f"pipeline {index}: has no ports of its own; ports exist for pipelines 1 to 49")
    return port
