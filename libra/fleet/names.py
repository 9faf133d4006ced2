"""Words of the control plane: roles, cluster ids, priorities. Drivers written for it elsewhere use the same ones."""

from enum import IntEnum
from typing import Final

from libra.core.errors import UserError
from libra.core.ids import Word


class Role(Word):
    """What a cluster of a pipeline does. Only `ACTOR_INFER` is elastic: it serves with some of its ranks."""

    ACTOR_TRAIN = "actor_train"
    ACTOR_INFER = "actor_infer"
    CRITIC = "critic"
    REFERENCE = "reference"
    REWARD = "reward"


GPU_ROLES: Final = (Role.ACTOR_TRAIN, Role.ACTOR_INFER, Role.CRITIC, Role.REFERENCE)
"""Roles with GPUs. `REWARD` may be registered, runs on CPUs and is never scheduled."""


class Priority(IntEnum):
    """Of a request; lower goes first. All but `GENERATION` are gangs: whole, on exact GPUs, never preempted."""

    INITIALIZATION = 0
    ACTOR_TRAINING = 1
    CRITIC_TRAINING = 2
    OLD_LOG_PROBS = 3
    REF_LOG_PROBS = 4
    VALUE_COMPUTE = 5
    GENERATION = 6


def cluster_id(pipeline_id: str, role: Role) -> str:
    """`<pipeline_id>_<role>`; raises UserError for a role that has no GPUs."""
    if role not in GPU_ROLES:
        raise UserError(f"cluster {pipeline_id}_{role}: {role} has no GPUs and is never scheduled")
    return f"{pipeline_id}_{role}"


def split_cluster_id(cluster: str) -> tuple[str, Role]:
    """Pipeline and role of a cluster id; a pipeline id may itself have underscores. Raises UserError."""
    for role in GPU_ROLES:
        pipeline_id, found, rest = cluster.rpartition(f"_{role}")
        if found and not rest and pipeline_id:
            return pipeline_id, role
    raise UserError(f"cluster {cluster!r}: must be <pipeline>_<role> with role {', '.join(GPU_ROLES)}")


def pipeline_namespace(pipeline_id: str) -> str:
    """Where all actors of a pipeline live."""
    return f"pipeline_{pipeline_id}_NS"


def coordinator_name(pipeline_id: str) -> str:
    """Of the actor that resizes the pipeline's rollout; it is found by this name and the namespace alone."""
    return f"rlix:coordinator:{pipeline_id}"


def pipeline_actor_name(pipeline_id: str) -> str:
    """Of the actor that has the pipeline's trainer and engines."""
    return f"rlix:pipeline:{pipeline_id}"


def rollout_base_port(index: int) -> int:
    """Engines of pipeline `index`, from 1 on, take ports from here on, at most a thousand. Raises UserError."""
    port = 15_000 + 1_000 * index
    if index < 1 or port + 1_000 > 65_536:
        raise UserError(f"pipeline {index}: has no ports of its own; ports exist for pipelines 1 to 49")
    return port
