"""Says how two arms differ in what they train on. A gain that comes from other data is no plain gain."""

from collections.abc import Sequence
from dataclasses import dataclass
from math import nan
from typing import Any, Final

from libra.record._summary.data_text import Metrics, longer_than, mean_of, percent

LENGTH_TOLERANCE: Final = 0.03
"""Arms whose trained lengths differ by less train on the same data: the last step cuts each run off elsewhere."""
DISCARD_TOLERANCE: Final = 0.02
"""The same for the share of prompts that they discard."""


@dataclass(frozen=True, slots=True)
class DataDifference:
    """An arm against its baseline, as means over seeds. It is true if they train on different data.

    length: the relative difference of the trained samples' mean length. discarded, baseline_discarded: the shares
    of prompts that were given up for good.
    """

    length: float
    discarded: float
    baseline_discarded: float

    @classmethod
    def of(cls, pairs: Sequence[tuple[Metrics, Metrics]]) -> "DataDifference":
        """Compare the metrics of baseline and arm, seed by seed. Runs that trained nothing are left out."""
        known = [pair for pair in pairs if all(each.get("trained_length_mean", nan) > 0 for each in pair)]
        if not known:
            return cls(nan, nan, nan)
        bases, arms = zip(*known, strict=True)
        base_tokens, arm_tokens = (mean_of(runs, "trained_length_mean") for runs in (bases, arms))
        return cls(arm_tokens / base_tokens - 1, discarded_share(arms), discarded_share(bases))

    @property
    def _discards_differ(self) -> bool:
        return abs(self.discarded - self.baseline_discarded) > DISCARD_TOLERANCE

    def __bool__(self) -> bool:
        return abs(self.length) > LENGTH_TOLERANCE or self._discards_differ

    def qualified(self, verdict: Any) -> Any:
        """Return a `sim.results.stats.Verdict`, which is not plainly better or worse if the data differ."""
        return f"{verdict}, other data" if self and verdict in ("better", "worse") else verdict

    def brief(self) -> str:
        """Return the difference in a few words for a plot, or an empty string if the data are the same."""
        text = f"length {100 * self.length:+z.0f} %"
        if self._discards_differ:
            text += f", {percent(self.discarded)} of prompts discarded"
        return text if self else ""

    def __str__(self) -> str:
        text = f"its trained samples are {longer_than(self.length)} the baseline's"
        if self._discards_differ:
            text += f", and it discards {percent(self.discarded)} of the prompts against "
            text += percent(self.baseline_discarded)
        return text


def with_estimates(metrics: Metrics, num_trained: float, n_samples: int) -> Metrics:
    """Complete the summary of a released record, which has no metrics of its training data, from whole batches."""
    if "num_trained" in metrics or not num_trained:
        return metrics
    return {
        **metrics,
        "num_trained": num_trained,
        "trained_length_mean": metrics["trained_output_tokens"] / num_trained,
        "num_trained_prompts": num_trained / n_samples,
        "num_discarded_prompts": metrics["num_dropped"] / n_samples,
    }


def discarded_share(runs: Sequence[Metrics]) -> float:
    """Return the share of discarded prompts among those that were trained or discarded."""
    discarded = mean_of(runs, "num_discarded_prompts")
    return discarded / (discarded + mean_of(runs, "num_trained_prompts"))


def distortion(metrics: Metrics) -> float:
    """Return a run's length bias or its discarded prompts, whichever is the larger multiple of its tolerance."""
    if not metrics.get("num_trained", nan) > 0:
        return nan
    return max(abs(metrics["length_bias"]) / LENGTH_TOLERANCE, discarded_share([metrics]) / DISCARD_TOLERANCE)
