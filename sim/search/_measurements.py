"""A trial and its result. They stand apart from `trials`, whose sweeps a search in memory need not load."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from libra.config.resolve import hash_tree
from libra.core.errors import UserError


@dataclass(frozen=True, slots=True)
class Trial:
    """One simulation. label: the setup in words. settings: key paths and values."""

    label: str
    settings: dict[str, Any]
    num_steps: int
    seed: int

    @property
    def name(self) -> str:
        """The folder of its cell."""
        return f"setup={hash_tree(self.settings)[:12]},steps={self.num_steps},seed={self.seed}"


@dataclass(frozen=True, slots=True)
class Measurement:
    """The metrics of a trial, or why it has none. warnings: of its manifest. cause: `error` with its parts."""

    metrics: dict[str, float]
    error: str = ""
    warnings: tuple[str, ...] = ()
    cause: UserError | None = None


def throughput(measurements: Sequence[Measurement]) -> float:
    """Trained tokens per second over all these runs; 0 if one of them failed."""
    if any(each.error for each in measurements):
        return 0.0
    tokens = sum(each.metrics["trained_output_tokens"] for each in measurements)
    return tokens / sum(each.metrics["makespan_s"] for each in measurements)
