"""The section `global_resource_planner` of an experiment, with the cluster manual's names."""

from collections.abc import Collection
from dataclasses import dataclass, fields
from typing import Final, Literal

from libra.core.errors import UserError
from libra.cost.training.layout import TrainLayout
from libra.planner.elastic.config import ElasticHybridConfig
from libra.planner.plan import Plan
from libra.planner.problem import Constraints
from libra.planner.transition import Strategy, TransitionConfig

_LISTS: Final = (
    "allowed_rollout_tp",
    "allowed_train_tp",
    "allowed_train_pp",
    "allowed_train_cp",
    "micro_batch_tokens",
    "rollout_node_tp_pattern",
    "force_rollout_tp_list",
)

_NOT_NEGATIVE: Final = (
    "warmup_steps",
    "reconfiguration_cost_s",
    "runtime_queue_pressure_threshold",
    "runtime_active_rollout_pressure_threshold",
    "runtime_rejected_rollout_delta_threshold",
    "runtime_drift_threshold",
    "runtime_drain_timeout_s",
    "runtime_training_pool_target_gpus",
)


@dataclass(frozen=True, slots=True)
class PlannerConfig(ElasticHybridConfig):
    """Settings of the planner and the elastic pool. An empty list or a size of 0 leaves the choice to the planner."""

    enabled: bool = False
    """Plan during runs; `python -m sim plan` works without it."""
    initial_allocation_strategy: Literal["grp", "configured"] = "grp"
    """Start from the planner's split (`grp`) or the `configured` one. A real run plans with `workload.simulated`."""
    fixed_train_gpus: int = 0
    """Fixed number of training GPUs; the `grp` strategy ignores it, with a note."""
    allowed_rollout_tp: tuple[int, ...] = ()
    """TP sizes that replicas may have; empty allows 1, 2, 4 and 8 where the model fits."""
    allowed_train_tp: tuple[int, ...] = ()
    """Trainer TP sizes to search, unless `trainer` sets one."""
    allowed_train_pp: tuple[int, ...] = ()
    """Trainer PP sizes to search, unless `trainer` sets one."""
    allowed_train_cp: tuple[int, ...] = ()
    """Trainer CP sizes to search, unless `trainer` sets one."""
    micro_batch_tokens: tuple[int, ...] = ()
    """Micro-batch sizes to search; empty uses the trainer's."""
    rollout_node_tp_pattern: tuple[int, ...] = ()
    """TP sizes of the replicas on every rollout node, such as [4, 2, 2]."""
    require_heterogeneous_rollout_tp: bool = False
    """Require at least two TP sizes among the replicas, at the start too."""
    allocation_granularity_gpus: int = 1
    """The number of training GPUs must be a multiple of this."""
    min_train_gpus: int = 1
    """Minimum GPUs for training."""
    min_rollout_gpus: int = 1
    """Minimum GPUs for rollout."""
    force_train_gpus: int = 0
    """Exact number of training GPUs in every plan."""
    force_rollout_tp_list: tuple[int, ...] = ()
    """Exact TP sizes of the replicas in every plan; leftover GPUs stay idle."""
    evaluate_turns: int = 0
    """Budget in turns for simulating the best plans of each search; 0 uses only the step time model."""
    evaluate_min_gain_ratio: float = 0.05
    """Relative gain that a simulated plan needs to replace the model's choice."""
    plan_interval: int = 10
    """Train steps between planning passes."""
    warmup_steps: int = 5
    """Train steps before the first planning pass."""
    min_history_size: int = 64
    """Finished trajectories needed for a planning pass."""
    max_history: int = 4096
    """Maximum trajectories per pass, sampled evenly from the last four times as many."""
    min_gain_ratio: float = 0.02
    """Share of the step time that a new plan must save."""
    reconfiguration_cost_s: float | None = None
    """Assumed cost of changing the plan; null estimates it from the transition."""
    runtime_dynamic_reconfiguration_enabled: bool = True
    """Apply plans; false only records them."""
    runtime_online_replanning: bool = True
    """Also replan between intervals when a threshold is crossed."""
    runtime_replan_cooldown_steps: int = 5
    """Minimum train steps between passes that thresholds trigger."""
    runtime_queue_pressure_threshold: float = 0.75
    """Replan at this ratio of waiting turns to engine slots."""
    runtime_active_rollout_pressure_threshold: float = 0.85
    """Replan when this share of the allowed trajectories is in flight."""
    runtime_rejected_rollout_delta_threshold: int = 8
    """Replan when this many groups were dropped since the last pass."""
    runtime_rollout_train_imbalance_threshold: float = 1.25
    """Replan when rollout or training takes this many times as long as the other."""
    runtime_drift_threshold: float = 4.0
    """Replan when lengths differ from those of the last plan by this many standard errors."""
    runtime_rollout_reconfigure_strategy: Strategy = "diff"
    """Order in which replicas stop and start when a plan is applied."""
    runtime_prewarm_no_spare_fallback_strategy: Literal["diff", "restart_all", "cluster_swap"] = "restart_all"
    """Strategy that replaces `prewarm` when no GPUs are spare."""
    runtime_drain_before_reconfigure: bool = True
    """Drain replicas before stopping them; false aborts their turns, which resume elsewhere."""
    runtime_drain_timeout_s: float = 600.0
    """Maximum drain time; a replica stops earlier if migrating its turns is cheaper."""
    force_runtime_reconfigure: bool = False
    """Apply plans regardless of their gain, for example to try forced sizes."""
    runtime_manage_rollout_processes: bool = True
    """Let plans start and stop replicas; false only records such plans."""
    runtime_reconfigure_training: bool | None = None
    """Let plans change the trainer's layout, which restarts a real one; null allows it in simulations only."""
    runtime_training_pool_plan_only: bool = False
    """Only record plans that would change the trainer."""
    runtime_training_pool_target_gpus: int = 0
    """Training GPUs in every plan, unless `force_train_gpus` is set."""
    runtime_cluster_swap_enabled: bool = False
    """Apply plans by `cluster_swap`, overriding the configured strategy."""
    decouple_communication_domains: bool = True
    """Join lent ranks outside the trainer's own process groups; with false a loan costs a restart, as a swap does."""
    correct_by_measured_steps: bool | None = True
    """Scale the predictions for plans and loans to the run's own step times; null does so in real jobs only."""
    plain_gain_ratio: float | None = 0.08
    """A plan that saves this share of a step may repay its change over the rest of the run, unless lengths drift;
    null gives every plan only as many steps as the current one has lasted."""
    length_trend: Literal["linear", "exponential"] = "linear"
    """How growing lengths are expected to continue."""
    spread_after_change: bool = True
    """After a change, the router places again what has gathered on the replicas that were up meanwhile."""
    counts_all_work: bool = True
    """Count recomputed contexts, discarded groups and late batches in predictions; old records have false."""
    undo_losing_changes: bool = True
    """Return to an earlier plan whose measured steps were faster, and refuse one whose steps were slower. It needs
    `correct_by_measured_steps`."""

    def __post_init__(self) -> None:
        ElasticHybridConfig.__post_init__(self)
        self._check_replanning()
        if self.elastic_hybrid_planning_enabled and not (
            self._changes_trainer and self.runtime_manage_rollout_processes
        ):
            raise ValueError(
                "elastic_hybrid_planning_enabled stops replicas and resizes the trainer; it needs "
                "runtime_manage_rollout_processes and runtime_reconfigure_training on, and "
                "runtime_training_pool_plan_only off"
            )
        for name in ("allocation_granularity_gpus", "min_train_gpus", "min_rollout_gpus"):
            if getattr(self, name) < 1:
                raise ValueError(f"{name} must be at least 1, not {getattr(self, name)}")
        for name in ("fixed_train_gpus", "force_train_gpus", "evaluate_turns"):
            if getattr(self, name) < 0:
                raise ValueError(f"{name} must be at least 1, or 0 for none, not {getattr(self, name)}")
        for name in _LISTS:
            value: tuple[int, ...] = getattr(self, name)
            if value and min(value) < 1:
                raise ValueError(f"{name} must list numbers of at least 1, not {list(value)}")
        for name in ("rollout_node_tp_pattern", "force_rollout_tp_list"):
            degrees = set(getattr(self, name))
            if self.require_heterogeneous_rollout_tp and len(degrees) == 1:
                raise ValueError(
                    f"{name} has TP {degrees.pop()} only, and require_heterogeneous_rollout_tp needs at least "
                    "two TP sizes; list another one, or set that to false"
                )

    def _check_replanning(self) -> None:
        for name in ("plan_interval", "min_history_size", "runtime_replan_cooldown_steps"):
            if getattr(self, name) < 1:
                raise ValueError(f"{name} must be at least 1, not {getattr(self, name)}")
        if self.max_history < self.min_history_size:
            raise ValueError(
                f"max_history ({self.max_history}) must be at least min_history_size ({self.min_history_size})"
            )
        for name in ("min_gain_ratio", "evaluate_min_gain_ratio", "plain_gain_ratio"):
            if not 0 <= (getattr(self, name) or 0) < 1:
                raise ValueError(f"{name} must lie in [0, 1), got {getattr(self, name)}")
        for name in _NOT_NEGATIVE:
            if (getattr(self, name) or 0) < 0:
                raise ValueError(f"{name} must not be negative, got {getattr(self, name)}")
        if self.runtime_rollout_train_imbalance_threshold < 1:
            raise ValueError(
                "runtime_rollout_train_imbalance_threshold must be at least 1, got "
                f"{self.runtime_rollout_train_imbalance_threshold}"
            )

    def check_replicas(self, tp_degrees: Collection[int]) -> None:
        """Raise ValueError where the replicas that a run begins with must not all have one degree, and do."""
        if self.require_heterogeneous_rollout_tp and len(set(tp_degrees)) == 1:
            raise ValueError(
                f"heterogeneous_rollout.instances: all have TP {min(tp_degrees)}, and "
                "global_resource_planner.require_heterogeneous_rollout_tp needs at least two TP sizes; give "
                "another one, or set that to false"
            )

    def check_rollout_only(self) -> None:
        """Raise ValueError where a run that trains nothing shall plan: no train step is there to be made shorter."""
        for name in ("enabled", "elastic_hybrid_planning_enabled"):
            if getattr(self, name):
                raise ValueError(
                    f"global_resource_planner.{name}: planning needs train steps, but train_gpus is 0; set it "
                    "to false, or give the trainer GPUs"
                )

    def check_trainer(self, layout: TrainLayout) -> None:
        """Raise UserError where what is lent would make no whole replicas of the trainer that a run begins with."""
        if self.enabled and self.initial_allocation_strategy == "grp":
            return  # it begins with another one, which is checked then
        try:
            self.replica_gpus(layout)
        except UserError as error:
            raise UserError(("global_resource_planner.", error)) from None

    @property
    def ignored(self) -> str:
        """In one line, what is set and does not count; empty where all of it does."""
        notes: list[str] = []
        used = self.constraints().train_gpus
        winner = "force_train_gpus" if self.force_train_gpus else "runtime_training_pool_target_gpus"
        for name in ("runtime_training_pool_target_gpus", "fixed_train_gpus"):
            size = getattr(self, name)
            if size and name == "fixed_train_gpus" and self.initial_allocation_strategy == "grp":
                why = "where initial_allocation_strategy is grp; force_train_gpus does"
                notes.append(f"{name} ({size}) does not count {why}")
            elif size not in (0, used):
                notes.append(f"{name} ({size}) does not count beside {winner} ({used})")
        if not self.elastic_hybrid_planning_enabled:
            given = [
                each.name for each in fields(ElasticHybridConfig) if getattr(self, each.name) != each.default
            ]
            if given:
                verb = "does" if len(given) == 1 else "do"
                notes.append(f"{', '.join(given)} {verb} not count without elastic_hybrid_planning_enabled")
        elif not self.runtime_dynamic_reconfiguration_enabled:
            fix = "for a dry run, set elastic_hybrid_planning_enabled to false too"
            notes.append(f"runtime_dynamic_reconfiguration_enabled (false) does not stop loans: {fix}")
        return "; ".join(f"global_resource_planner.{note}" for note in notes)

    @property
    def changes_runs(self) -> bool:
        """Whether a run has anything for a planning policy to do."""
        return self.enabled or self.elastic_hybrid_planning_enabled

    @property
    def _changes_trainer(self) -> bool:
        return self.runtime_reconfigure_training is not False and not self.runtime_training_pool_plan_only

    def forbidden_by(self, before: Plan, after: Plan) -> str:
        """The setting by which a run may only record this change of plans; empty where it may make it."""
        if not self.runtime_dynamic_reconfiguration_enabled:
            return "runtime_dynamic_reconfiguration_enabled"
        if after.rollout_tp != before.rollout_tp and not self.runtime_manage_rollout_processes:
            return "runtime_manage_rollout_processes"
        if after.train != before.train and not self._changes_trainer:
            plan_only = self.runtime_training_pool_plan_only
            return "runtime_training_pool_plan_only" if plan_only else "runtime_reconfigure_training"
        return ""

    def transition(self) -> TransitionConfig:
        """How a plan is applied."""
        return TransitionConfig(
            "cluster_swap"
            if self.runtime_cluster_swap_enabled
            else self.runtime_rollout_reconfigure_strategy,
            self.runtime_prewarm_no_spare_fallback_strategy,
            self.runtime_drain_before_reconfigure,
        )

    def constraints(self) -> Constraints:
        """For the search."""
        fixed = 0 if self.initial_allocation_strategy == "grp" else self.fixed_train_gpus
        return Constraints(
            rollout_tp=self.allowed_rollout_tp,
            train_tp=self.allowed_train_tp,
            train_pp=self.allowed_train_pp,
            train_cp=self.allowed_train_cp,
            micro_batch_tokens=self.micro_batch_tokens,
            node_pattern=self.rollout_node_tp_pattern,
            heterogeneous=self.require_heterogeneous_rollout_tp,
            granularity_gpus=self.allocation_granularity_gpus,
            min_train_gpus=self.min_train_gpus,
            min_rollout_gpus=self.min_rollout_gpus,
            train_gpus=self.force_train_gpus or self.runtime_training_pool_target_gpus or fixed,
            rollout_tp_list=self.force_rollout_tp_list,
            copy_gpus=self.elastic_hybrid_replica_size_gpus if self.elastic_hybrid_planning_enabled else 0,
        )
