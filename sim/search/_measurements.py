"""A simulation trial and its result.

These are separate from `trials` so that an in-memory search need not import the sweep code.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from libra.config.resolved import hash_tree
from libra.core.errors import UserError


@dataclass(frozen=True, slots=True)
class Trial:
    """One simulation of a candidate setup.

    Attributes:
        label: A readable description of the setup.
        settings: Config overrides, by dotted key.
    """

    label: str
    settings: dict[str, Any]
    num_steps: int
    seed: int

    @property
    def name(self) -> str:
        """The name of the trial's output directory."""
        return f"setup={hash_tree(self.settings)[:12]},steps={self.num_steps},seed={self.seed}"


@dataclass(frozen=True, slots=True)
class Measurement:
    """The metrics of a simulation trial, or the error that it failed with.

    Attributes:
        warnings: The warnings in the run's manifest.
        cause: The structured form of `error`.
    """

    metrics: dict[str, float]
    error: str = ""
    warnings: tuple[str, ...] = ()
    cause: UserError | None = None


def throughput(measurements: Sequence[Measurement]) -> float:
    """Return the trained tokens per second over all the runs, or 0 if any failed."""
    if any(each.error for each in measurements):
        return 0.0
    tokens = sum(each.metrics["trained_output_tokens"] for each in measurements)
    return tokens / sum(each.metrics["makespan_s"] for each in measurements)
