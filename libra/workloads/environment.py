"""Real episodes: tasks that an environment of the executor plays, with tools that run.

Nobody knows their lengths beforehand, so the simulator plays `simulated` in their place: a preset, a trace, or the
record of an earlier run.
"""

import re
from dataclasses import dataclass, field, fields, replace
from typing import Annotated, Any, Literal

from pydantic import Field

from libra.core._parts import Key
from libra.core.errors import UserError, changed
from libra.workloads._real_job import EpisodeSlots, EvaluationLoad
from libra.workloads._shaping.episodes import EpisodeLimits
from libra.workloads.parquet import RunWorkload
from libra.workloads.synthetic import PresetWorkload
from libra.workloads.turn_table import TurnTableWorkload

_KEYS = {each.name for kind in (PresetWorkload, TurnTableWorkload, RunWorkload) for each in fields(kind)}
_KEYS.remove("slots")  # A real job has its own.


def under_simulated(message: str) -> str:
    """A workload's note or key, with its keys named as they are written under `workload.simulated`."""
    return re.sub(rf"(?<![\w/.-])workload\.(?=({'|'.join(_KEYS)})\b)", "workload.simulated.", message)


def keys_under_simulated(error: UserError) -> UserError:
    """Return a workload's error with its keys as they are written under `workload.simulated`."""
    return changed(
        error, lambda part: replace(part, path=under_simulated(part.path)) if isinstance(part, Key) else part
    )


@dataclass(frozen=True, slots=True)
class EnvironmentWorkload:
    """Tasks from a real environment."""

    kind: Literal["environment"] = "environment"
    environment: dict[str, Any] = field(default_factory=lambda: {"kind": "cipher"})
    """The environment's `kind`, built in, `file.py:Class` or `package.module:Class`, and its settings."""
    max_prompts: int = 0
    """Maximum prompts in the run; 0 means no limit."""
    simulated: (
        Annotated[PresetWorkload | TurnTableWorkload | RunWorkload, Field(discriminator="kind")] | None
    ) = None
    """The workload that the simulator plays in place of the environment, of kind `preset`, `turns` or `run`."""
    shuffle: bool = True
    """Give each epoch its own order of the tasks; false keeps that of the data."""
    limits: EpisodeLimits | None = None
    """Where simulated trajectories end. In a job with an `executor` block, Libra sets it to the real limits."""
    slots: EpisodeSlots | None = None
    """The [slots](waits.md) that tool calls and rewards wait for. Libra sets them from a built-in task's keys.
    For your own environment or agent, state its limits here."""
    evaluation: EvaluationLoad | None = None
    """The evaluations that are simulated. Libra sets it from `executor.evaluation`, if that has `max_tasks`."""

    def __post_init__(self) -> None:
        if self.max_prompts < 0:
            raise ValueError(f"max_prompts must be at least 1, or 0 for no limit, got {self.max_prompts}")
        if self.simulated is not None and self.simulated.slots is not None:
            raise UserError(
                "a real job has its slots beside the simulated workload",
                key="workload.simulated.slots",
                fix=("move them to ", Key("workload.slots")),
            )


def prompt_limit(workload: object) -> int | None:
    """Return the number of prompts after which a run's supply ends, or None for no limit."""
    return (workload.max_prompts or None) if isinstance(workload, EnvironmentWorkload) else None


def episode_slots(workload: object) -> EpisodeSlots | None:
    """Return the slots of a workload's tools and rewards, if it has any."""
    has_slots = isinstance(workload, EnvironmentWorkload | PresetWorkload | TurnTableWorkload | RunWorkload)
    return workload.slots if has_slots else None
