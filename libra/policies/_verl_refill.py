"""`verl_refill`: how the synchronous trainer of verl starts groups under `filter_groups`.

verl starts a batch, and two more groups for each that it filters out, until it has kept a batch. Then it waits for
the rest. Here a step's batch is all that verl generated, and each group that ends earns an equal share of the later
ones, so no reward is needed. A group holds its place until its last sample has ended.
"""

import math
from dataclasses import dataclass
from typing import Literal

import numpy as np

from libra.core.views import ClusterView
from libra.policies.admission import Admission, AdmissionConfig, check_intake


@dataclass(frozen=True, slots=True)
class VerlRefillConfig(AdmissionConfig):
    """Config of `verl_refill`."""

    kind: Literal["verl_refill"] = "verl_refill"  # pyright: ignore[reportIncompatibleVariableOverride]
    kept_groups: int | None = None
    """The groups of a step that verl trains on, and starts at once; null means all of `batch_size`."""

    def __post_init__(self) -> None:
        check_intake(self)
        if self.kept_groups is not None and self.kept_groups < 1:
            raise ValueError(f"kept_groups must be at least 1, or null, not {self.kept_groups}")


class VerlRefill(Admission):
    """Starts a step's groups in waves, as verl does when it replaces those that it has filtered out."""

    def __init__(self, config: VerlRefillConfig, rng: np.random.Generator) -> None:
        super().__init__(config, rng)
        self._kept_groups = config.kept_groups

    def _new_groups(self, view: ClusterView) -> int:
        config, fresh = self._config, super()._new_groups(view)
        generated, kept = self._intake.groups_per_step, self._kept_groups
        if kept is None or kept >= generated or not config.training:
            return fresh
        started, ended = self._intake.groups_unconsumed(view), len(view.complete_groups)
        # Half as many were filtered out as were added, and verl added the last when a batch besides those had ended.
        last_end = kept + (generated - kept) / 2
        earned = kept + math.ceil(ended * (generated - kept) / last_end) - started
        places = max(1, config.max_concurrent_rollouts // config.n_samples) - (started - ended)
        return max(0, min(fresh, earned, places))
