"""Watch the gap between the engines' and the trainer's log-probs of the sampled tokens, from step to step.

Rounding leaves a gap that stays level, and staleness one that follows the lag and the learning rate. A run's first
steps measure both. Engines that compute another model leave a gap that is large at once, or grows with training.
"""

import math
from collections.abc import Mapping
from typing import Any, Final

_ROUNDING: Final = {"float32": (1e-3, 1e-3), "bfloat16": (0.01, 0.1), "fp8": (0.05, 0.3)}
"""The mean gap that rounding always explains, and the most that it may. The first step decides between them."""
_MARGIN: Final = 3.0
_MEASURED_STALENESS: Final = 3.0
"""The first steps measure what staleness adds, until their mean staleness sums to this."""


class GapWatch:
    """Warns of a gap that neither precision nor staleness explains, and again whenever it has doubled.

    dtype: the coarser of the trainer's and the engines'.
    """

    def __init__(self, dtype: str, *, lora: bool, experts: bool) -> None:
        self._dtype, self._lora, self._experts = dtype, lora, experts
        self._first: tuple[float, float] | None = None  # The gap and the entropy of the first step.
        self._staleness = self._lag = self._added = 0.0  # Sums over the steps that measure staleness.
        self._highest_lr = self._warned = 0.0

    def warning(self, version: int, staleness: float, figures: Mapping[str, Any]) -> str:
        """Take a train step's metrics, and return a line for the user, or ""."""
        gap, entropy = figures.get("logprob_diff_mean", math.nan), figures.get("entropy", 0.0)
        if not figures.get("num_tokens") or math.isnan(gap + staleness):
            return ""
        lag = staleness * (self._highest_lr or figures["lr"])
        self._highest_lr = max(self._highest_lr, figures["lr"])
        first_gap, first_entropy = self._first = self._first or (gap, entropy)
        least, most = _ROUNDING[self._dtype]
        # Rounding matters more to an uncertain policy.
        rounding = _MARGIN * first_gap * max(1.0, entropy / (first_entropy or math.inf))
        if lag and self._staleness < _MEASURED_STALENESS:
            self._staleness, self._lag = self._staleness + staleness, self._lag + lag
            self._added += max(0.0, gap - first_gap)
        explained = min(most, max(least, rounding)) + _MARGIN * self._added * lag / (self._lag or math.inf)
        if gap <= max(explained, 2 * self._warned):
            return ""
        self._warned = gap
        return (
            f"warning: step {version}: the engines' and the trainer's log-probs differ by {gap:.2g} on average, but "
            f"{self._dtype} and a staleness of {staleness:.2g} explain only {explained:.2g}. Likely causes: "
            f"{'; '.join(self._causes(gap > first_gap, staleness > 0))}"
        )

    def _causes(self, has_grown: bool, is_stale: bool) -> list[str]:
        synced = "applies only a part of the adapter" if self._lora else "keeps some old weights in a sync"
        causes = {
            f"vLLM {synced} (executor.weight_sync.verify_after_sync tests that)": has_grown,
            "updates have become larger (lower the learning rate or max_head_offpolicyness)": is_stale,
            "the two choose other experts": self._experts and self._dtype != "float32",
            "FP8 is too coarse for this model (leave it out, and resume)": self._dtype == "fp8",
            "they treat long sequences differently (lower max_model_len)": True,
            "executor.engines.extra_args quantise the engines or change their sampling": True,
        }
        return [cause for cause, applies in causes.items() if applies]
