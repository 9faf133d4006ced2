"""Settings of the elastic hybrid pool, with the names of the cluster manual (section `global_resource_planner`)."""

from dataclasses import dataclass
from typing import Literal

from libra.core.errors import UserError
from libra.cost.training.layout import TrainLayout


@dataclass(frozen=True, slots=True)
class ElasticHybridConfig:
    """Settings of the elastic hybrid pool."""

    elastic_hybrid_planning_enabled: bool = False
    """Lend rollout replicas to the trainer, with or without `enabled`."""
    elastic_hybrid_rule: Literal["paying", "published"] = "paying"
    """Size loans by predicted step time (`paying`) or by the authors' thresholds (`published`)."""
    elastic_hybrid_max_workers: int = 0
    """Maximum trainer replicas on loan; 0 allows as many as rollout capacity permits."""
    elastic_hybrid_replica_size_gpus: int = 0
    """GPUs per trainer replica, which the trainer and all plans must match; 0 derives it from TP x PP x CP."""
    elastic_hybrid_min_rollout_gpus: int = 0
    """Minimum GPUs that keep serving; one replica always does."""
    elastic_hybrid_borrow_train_rollout_ratio: float = 1.15
    """Ratio of training to rollout time at which the `published` rule borrows."""
    elastic_hybrid_release_train_rollout_ratio: float = 0.90
    """Ratio of training to rollout time at which the `published` rule returns loans."""
    elastic_hybrid_max_rollout_pressure: float = 0.80
    """Share of rollout queue or slots in use at which the `published` rule lends nothing."""
    elastic_hybrid_min_gain_ratio: float = 0.05
    """Share of the step time that the `paying` rule must expect to save."""
    elastic_hybrid_join_timeout_s: float = 180.0
    """Time allowed for a loan's engines to stop, and in real runs again for its ranks to start and fetch."""
    elastic_hybrid_signal_ttl_steps: int = 20
    """Train steps after which an unrenewed decision expires and all loans return."""

    def __post_init__(self) -> None:
        for name in ("max_workers", "replica_size_gpus", "min_rollout_gpus", "signal_ttl_steps"):
            if (value := getattr(self, f"elastic_hybrid_{name}")) < 0:
                raise ValueError(f"elastic_hybrid_{name} must not be negative, got {value}")
        borrow = self.elastic_hybrid_borrow_train_rollout_ratio
        release = self.elastic_hybrid_release_train_rollout_ratio
        if not 0 < release <= borrow:
            raise ValueError(
                f"elastic_hybrid_release_train_rollout_ratio ({release}) must be positive and not above "
                f"elastic_hybrid_borrow_train_rollout_ratio ({borrow}), or what is lent is released at once"
            )
        if self.elastic_hybrid_max_rollout_pressure <= 0:
            raise ValueError(
                "elastic_hybrid_max_rollout_pressure must be positive, got "
                f"{self.elastic_hybrid_max_rollout_pressure}"
            )
        if not 0 <= self.elastic_hybrid_min_gain_ratio < 1:
            raise ValueError(
                f"elastic_hybrid_min_gain_ratio must lie in [0, 1), got {self.elastic_hybrid_min_gain_ratio}"
            )
        if self.elastic_hybrid_join_timeout_s <= 0:
            raise ValueError(
                f"elastic_hybrid_join_timeout_s must be positive, got {self.elastic_hybrid_join_timeout_s}"
            )

    def replica_gpus(self, layout: TrainLayout) -> int:
        """GPUs of the smallest part of the trainer that can come and go: a whole copy of the model.

        Raises UserError where replicas shall be lent and another size is set.
        """
        size = layout.copy_gpus
        if self.elastic_hybrid_planning_enabled and self.elastic_hybrid_replica_size_gpus not in (0, size):
            experts = f" with EP {layout.ep}" if size != layout.model_gpus else ""
            raise UserError(
                f"elastic_hybrid_replica_size_gpus: {self.elastic_hybrid_replica_size_gpus} is not the trainer's "
                f"TP {layout.tp} x PP {layout.pp} x CP {layout.cp}{experts}, {size} GPUs; set that, or 0 to derive it"
            )
        return size
