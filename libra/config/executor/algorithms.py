"""The built-in advantage estimators and losses, by name."""

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True)
class Traits:
    """The properties of an advantage estimator.

    Attributes:
        skips_equal_rewards: Groups whose rewards are all equal give no learning signal and are not trained
            on.
        needs_whole_batch: Advantages depend on other groups, so none is known until the batch is complete.
    """

    skips_equal_rewards: bool = False
    needs_whole_batch: bool = False


ESTIMATORS: Final = {
    "grpo": Traits(skips_equal_rewards=True),
    "dr_grpo": Traits(skips_equal_rewards=True),
    "rloo": Traits(skips_equal_rewards=True),
    "reinforce_pp": Traits(needs_whole_batch=True),
}


LOSSES: Final = ("clipped", "gspo", "cispo")


def check_name(key: str, name: str) -> None:
    """Raise ValueError unless `name` is a built-in estimator or loss, or a `source:function` path.

    Args:
        key: `advantage` or `loss`.
    """
    known = ESTIMATORS if key == "advantage" else LOSSES
    source, _, function = name.rpartition(":")
    if name not in known and not (source and function.isidentifier()):
        raise ValueError(
            f"{key} must be {', '.join(known)}, file.py:function or package.module:function, got {name!r}"
        )
