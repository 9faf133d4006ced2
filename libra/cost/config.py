"""The `cost` section of an experiment config."""

from dataclasses import dataclass, field
from typing import Final, Literal, TypeAlias

from libra.cost.kv_transfer import MigrationCostConfig
from libra.cost.serving.sources import RolloutCostConfig
from libra.cost.sync import SyncCostConfig
from libra.cost.training.step_time import TrainCostConfig
from libra.cost.transitions import TransitionCostConfig

_SIZES: Final = (
    "trajectories_per_step",
    "tokens_per_step",
    "prompt_tokens",
    "output_tokens",
    "sequences_per_engine",
    "draft_tokens",
)


_Profile: TypeAlias = Literal[
    "areal_0.3", "generic", "libra", "nemo_rl", "nemo_rl_0.8", "slime", "verl", "verl_0.6"
]


@dataclass(frozen=True, slots=True)
class CostConfig:
    """Settings of the cost models. `python -m sim list costs` shows the source of each default."""

    rollout: RolloutCostConfig = field(default_factory=RolloutCostConfig)
    train: TrainCostConfig = field(default_factory=TrainCostConfig)
    sync: SyncCostConfig = field(default_factory=SyncCostConfig)
    transition: TransitionCostConfig = field(default_factory=TransitionCostConfig)
    migration: MigrationCostConfig = field(default_factory=MigrationCostConfig)
    profile: _Profile | None = None
    """The RL framework to simulate, which supplies defaults for settings that the job omits. The default is
    `libra`, the executor's own trainer and weight sync.
    """
    fitted_sizes: dict[str, tuple[float, float]] = field(default_factory=dict[str, tuple[float, float]])
    """The minimum and maximum of each workload size, such as `tokens_per_step`, in the run to which
    `calibrate --run` fitted these costs. A simulation outside a range prints a warning. Predicted times are
    not affected.
    """

    def __post_init__(self) -> None:
        for name, (least, most) in self.fitted_sizes.items():
            if name not in _SIZES or not 0 <= least <= most:
                raise ValueError(
                    f"fitted_sizes has {name}: [{least:g}, {most:g}]; give the least and the most of "
                    f"{', '.join(_SIZES)}"
                )
