"""Monitors the gap between the engines' and the trainer's log-probs of sampled tokens.

Two causes are harmless, and are measured in a run's first steps. Rounding adds a constant gap, and stale
weights add a gap that scales with staleness and learning rate. If the engines compute a different model, the
gap is large from the start or grows with training.
"""

import math
from collections.abc import Mapping
from typing import Any, Final

from libra.core.errors import UserError

_ROUNDING: Final = {"float32": (1e-3, 1e-3), "bfloat16": (0.01, 0.1), "fp8": (0.05, 0.3)}
"""The lower and upper bounds on the mean log-prob gap attributed to rounding, by dtype. Within these bounds,
the threshold depends on the first step's gap. A gap below the lower bound is always attributed to rounding.
"""
_MARGIN: Final = 3.0
_MAX_WRONG_STEPS: Final = 3
_CALIBRATION_STALENESS: Final = 3.0
"""The length of the calibration period. A run's first steps measure how much staleness adds to the log-prob
gap, until their mean staleness values sum to this.
"""


class GapWatch:
    """A detector of log-prob gaps between engines and trainer that rounding and staleness do not explain.

    After a first warning, it warns whenever the gap doubles. `dtype` is the less precise of the trainer's and
    engines' dtypes.

    Attributes:
        error: Why the run must end, once several on-policy steps in a row had more of a gap than rounding ever
            causes. The engines then do not sample from the trainer's weights.
    """

    def __init__(self, dtype: str, *, lora: bool, experts: bool) -> None:
        self._dtype, self._lora, self._experts = dtype, lora, experts
        self._first: tuple[float, float] | None = None  # The gap and the entropy of the first step.
        self._staleness = self._lag = self._added = 0.0  # Sums over the staleness calibration steps.
        self._highest_lr = self._warned = 0.0
        self._num_wrong_steps = 0
        self.error: UserError | None = None

    def warning(self, version: int, staleness: float, figures: Mapping[str, Any]) -> str:
        """Process a train step's metrics, and return a warning if its log-prob gap is too large, or ""."""
        gap, entropy = figures.get("logprob_diff_mean", math.nan), figures.get("entropy", 0.0)
        if not figures.get("num_tokens") or math.isnan(gap + staleness):
            return ""
        lag = staleness * (self._highest_lr or figures["lr"])
        self._highest_lr = max(self._highest_lr, figures["lr"])
        first_gap, first_entropy = self._first = self._first or (gap, entropy)
        least, most = _ROUNDING[self._dtype]
        # Rounding has a larger effect at higher entropy.
        rounding = _MARGIN * first_gap * max(1.0, entropy / (first_entropy or math.inf))
        if lag and self._staleness < _CALIBRATION_STALENESS:
            self._staleness, self._lag = self._staleness + staleness, self._lag + lag
            self._added += max(0.0, gap - first_gap)
        explained = min(most, max(least, rounding)) + _MARGIN * self._added * lag / (self._lag or math.inf)
        self._num_wrong_steps = (
            self._num_wrong_steps + 1 if not staleness and gap > max(most, explained) else 0
        )
        if self._num_wrong_steps >= _MAX_WRONG_STEPS:
            self.error = UserError(
                f"in {_MAX_WRONG_STEPS} steps in a row without staleness, the engines' and the trainer's log-probs "
                f"differed, last by {gap:.2g} on average, where {self._dtype} explains at most {most:g}. Likely "
                f"causes: {'; '.join(self._causes(gap > first_gap, False))}. Fix that, then the same command resumes"
            )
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
