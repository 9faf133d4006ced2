"""An external job's RL algorithm, and its translation into settings for Libra's executor."""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from libra.config.trl.table import GRPO
from libra.config.trl.translation import Translation
from libra.core.errors import UserError
from libra.frameworks.options import SET
from libra.frameworks.settings import Settings, to_number

_ESTIMATORS: Final = {
    "grpo": "grpo",
    "grpo_vectorized": "grpo",
    "rloo": "rloo",
    "rloo_vectorized": "rloo",
    "reinforce_plus_plus": "reinforce_pp",
}
_OBJECTIVE: Final = (
    "loss_type",
    "importance_sampling_level",
    "scale_rewards",
    "epsilon",
    "epsilon_high",
    "beta",
)
"""The TRL settings that define the algorithm, and so cannot be dropped in translation."""
_LOSSES: Final = {
    "vanilla": "clipped",
    "default": "clipped",
    "gspo": "gspo",
    "gspo_token": "gspo",
    "cispo": "cispo",
}
"""The executor's name for each framework loss. `_ESTIMATORS` does the same for advantage estimators."""


@dataclass(frozen=True, slots=True)
class Algorithm:
    """A job's advantage estimator and loss, as its framework names them. No field affects timing.

    Attributes:
        by_std: Whether GRPO divides advantages by the group's standard deviation.
        clip: How far the probability ratio may go below and above 1.
        per_token: Whether the loss weights tokens equally, rather than trajectories.
        omitted: The job's loss terms that Libra's executor does not implement.
        trl: For a TRL job, its loss and optimizer arguments, which are used instead of the other fields.
    """

    estimator: str = "grpo"
    loss: str = "vanilla"
    by_std: bool = True
    clip: tuple[float, float] = (0.2, 0.2)
    per_token: bool = True
    kl_coef: float = 0.0
    omitted: tuple[str, ...] = ()
    trl: Mapping[str, Any] = field(default_factory=dict[str, Any], hash=False)

    def translated(self, num_updates: int = 1) -> Translation:
        """Translate a TRL job's loss and optimizer settings for `executor.train`.

        The result is empty for other frameworks. `num_updates` is the run's total number of optimizer steps.
        """
        translation = Translation(self.trl)
        if self.trl:
            translation.add_loss()
            translation.add_optimizer(num_updates)
        return translation

    def for_executor(self) -> dict[str, Any]:
        """Return this algorithm as the `executor.trainer.grpo` config section.

        Raises:
            UserError: If Libra's executor does not support the algorithm.
        """
        if self.trl:
            translation = self.translated()
            if refused := [why for name, why in translation.refused.items() if name in _OBJECTIVE]:
                raise UserError(refused[0])
            keys = translation.keys
            return {key.removeprefix(GRPO): keys[key] for key in keys if key.startswith(GRPO)}
        if self.estimator not in _ESTIMATORS:
            raise UserError(f"it has no built-in advantage estimator {self.estimator}")
        if self.loss not in _LOSSES:
            raise UserError(f"it has no built-in loss {self.loss}")
        if not all(map(math.isfinite, (*self.clip, self.kl_coef))):
            raise UserError("a clip bound or the KL coefficient is not known", fix=("give it with ", SET))
        advantage = _ESTIMATORS[self.estimator]
        return {
            "advantage": advantage,
            **({"normalize_advantage_std": self.by_std} if advantage == "grpo" else {}),
            "loss": _LOSSES[self.loss],
            "clip": min(1.0, self.clip[0]),  # Ratios are positive, so 1 already means no lower bound.
            "clip_high": self.clip[1],
            "loss_aggregation": "token_mean" if self.per_token else "sequence_mean",
            "kl_coef": self.kl_coef,
        }


def coefficient(settings: Settings, key: str, default: float) -> float:
    """Read a numeric hyperparameter, returning NaN if it cannot be parsed.

    It does not affect timing, so `libra advise` can proceed without it.
    """
    return to_number(settings.setting(key) or default)


def is_true(settings: Settings, key: str, default: bool = False) -> bool:
    """Read a boolean setting that does not affect timing, returning `default` if it cannot be parsed."""
    return {"true": True, "false": False}.get(settings.setting(key).lower(), default)
