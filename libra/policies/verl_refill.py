"""The `verl_refill` admission policy, which imitates verl's synchronous trainer under `filter_groups`.

verl starts a batch, and then two more groups for each group that it filters out, until it has kept a full
batch. It then waits for the groups still running.

This policy reproduces that timing without reading rewards. `batch_size` covers everything that verl generated
for a step. `kept_groups` groups start immediately, and each group that finishes lets an equal fraction of the
others start. A group counts against the concurrency limit until its last sample finishes.
"""

import math
from dataclasses import dataclass
from typing import Literal

import numpy as np

from libra.core.views import ClusterView
from libra.policies.admission import Admission, AdmissionConfig, check_intake


@dataclass(frozen=True, slots=True)
class VerlRefillConfig(AdmissionConfig):
    """The settings of the `verl_refill` admission policy."""

    kind: Literal["verl_refill"] = "verl_refill"  # pyright: ignore[reportIncompatibleVariableOverride]
    kept_groups: int | None = None
    """The number of groups per step that verl trains on, and starts immediately. Null means all of `batch_size`."""

    def __post_init__(self) -> None:
        check_intake(self)
        if self.kept_groups is not None and self.kept_groups < 1:
            raise ValueError(f"kept_groups must be at least 1, or null, not {self.kept_groups}")


class VerlRefill(Admission):
    """Starts a step's groups in waves, as verl does when it replaces filtered groups."""

    def __init__(self, config: VerlRefillConfig, rng: np.random.Generator) -> None:
        super().__init__(config, rng)
        self._kept_groups = config.kept_groups

    def _new_groups(self, view: ClusterView) -> int:
        config, fresh = self._config, super()._new_groups(view)
        generated, kept = self._intake.groups_per_step, self._kept_groups
        if kept is None or kept >= generated or not config.training:
            return fresh
        started, ended = self._intake.groups_unconsumed(view), len(view.complete_groups)
        # verl adds two groups per filtered group, so half of `generated - kept` were filtered. It added the
        # last ones once those and `kept` more had finished.
        last_end = kept + (generated - kept) / 2
        earned = kept + math.ceil(ended * (generated - kept) / last_end) - started
        places = max(1, config.max_concurrent_rollouts // config.n_samples) - (started - ended)
        return max(0, min(fresh, earned, places))
