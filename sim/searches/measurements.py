"""A search's trials and their throughput, kept out of `trials.py` so that `advise` need not import sweep code."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from libra.job.resolved import hash_tree
from sim.runner.measuring import Measurement


@dataclass(frozen=True, slots=True)
class Trial:
    """One simulation of a candidate setup.

    Attributes:
        label: A readable description of the setup.
        settings: Config overrides, by dotted key.
        num_steps: How many of the job's first train steps to simulate, or 0 to estimate the whole job.
    """

    label: str
    settings: dict[str, Any]
    num_steps: int
    seed: int

    @property
    def name(self) -> str:
        """The name of the trial's output directory."""
        return f"setup={hash_tree(self.settings)[:12]},steps={self.num_steps or 'estimate'},seed={self.seed}"


def throughput(measurements: Sequence[Measurement]) -> float:
    """Return the trained tokens per second over all the runs, or 0 if any failed."""
    if any(each.error for each in measurements):
        return 0.0
    tokens = sum(each.metrics["trained_tokens_per_s"] * each.metrics["makespan_s"] for each in measurements)
    return tokens / sum(each.metrics["makespan_s"] for each in measurements)
