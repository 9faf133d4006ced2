"""`length_aware`: longer trajectories go to larger tensor-parallel groups.

A trajectory's category follows by three thresholds from its length, of which `rule` says what it is:

    predicted_length   output tokens that the whole trajectory is expected to have in the end, by an online predictor
                       (`libra.policies.causal.length`). The total and not the rest: it rises as a trajectory
                       outlives its siblings, but does not fall towards the end, so nobody pays a prefill for its
                       last few tokens. While nothing has finished it goes where there is least load for the TP
                       degree;
    input_tokens       the length of its next prompt, as in the public Libra artifact.

Each category has TP degrees that it prefers, others to fall back on, and takes any replica in the end; among the
replicas of a set the least loaded wins. Thresholds and sets are those of the artifact's `length_aware` scheduler.

`reroute` says when a trajectory that has been served before may move: `on_category_change` (its prefix cache is
given up once per change), `never`, or `every_turn`, which is the artifact's rule: each turn goes to the replica with
the fewest turns in flight, of the first TP degree that has room.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Literal

import numpy as np

from libra.core.actions import Action
from libra.core.events import Event
from libra.core.ids import ReplicaId, ReplicaStatus
from libra.core.views import ClusterView, TrajectoryView
from libra.policies.causal.history import CompletedTrajectory
from libra.policies.causal.length import OnlineLengths
from libra.policies.routing.buckets import first_with_room, least_for_weight, least_resident_of
from libra.policies.routing.placement import Placement


@dataclass(frozen=True, slots=True)
class RoutingRule:
    """The TP sizes that serve a category."""

    preferred_tp: tuple[int, ...]
    """TP sizes to try first."""
    fallback_tp: tuple[int, ...] = ()
    """TP sizes to use when the preferred ones are full."""


@dataclass(frozen=True, slots=True)
class LengthThresholds:
    """Increasing length limits of the categories."""

    short: int = 5000
    """Maximum tokens in the short category."""
    medium: int = 10000
    """Maximum tokens in the medium category."""
    long: int = 15000
    """Maximum tokens in the long category; anything longer is extra long."""

    def __post_init__(self) -> None:
        if not 0 < self.short < self.medium < self.long:
            raise ValueError(
                f"length_thresholds must increase: 0 < short < medium < long, got short={self.short}, "
                f"medium={self.medium}, long={self.long}"
            )


@dataclass(frozen=True, slots=True)
class RoutingRules:
    """A rule per category."""

    short: RoutingRule = RoutingRule((1, 2), (4, 8))
    medium: RoutingRule = RoutingRule((2, 4), (1, 8))
    long: RoutingRule = RoutingRule((4, 8), (2, 1))
    extra_long: RoutingRule = RoutingRule((8, 4), (2, 1))


@dataclass(frozen=True, slots=True)
class LengthAwareConfig:
    """Config of `length_aware`."""

    scheduler_type: Literal["length_aware"] = "length_aware"
    rule: Literal["predicted_length", "input_tokens"] = "predicted_length"
    """Categorise by the predicted total output length or by the next prompt's length."""
    length_thresholds: LengthThresholds = field(default_factory=LengthThresholds)
    routing_rules: RoutingRules = field(default_factory=RoutingRules)
    reroute: Literal["on_category_change", "never", "every_turn"] = "on_category_change"
    """When a trajectory may migrate; with `every_turn` its prefix cache does not count."""
    enable_fallback: bool = True
    """Use other TP sizes when the preferred ones are full."""
    max_queue_length: int = 100
    """Maximum trajectories per replica."""
    cmlfq_tree_path: str = ""
    """File stem for saving the trajectory history; a relative path lies under the run's `evidence/`."""
    cmlfq_warm_start_tree: str = ""
    """History to start from: `<stem>.json`, its stem or one log, relative to the experiment file."""

    def __post_init__(self) -> None:
        if self.max_queue_length < 1:
            raise ValueError(f"max_queue_length must be at least 1, got {self.max_queue_length}")


class LengthAware:
    """See the module."""

    def __init__(
        self,
        config: LengthAwareConfig,
        rng: np.random.Generator,
        *,
        evidence: Sequence[CompletedTrajectory] = (),
    ) -> None:
        self._config = config
        self._lengths = OnlineLengths(evidence) if config.rule == "predicted_length" else None
        self._placement = Placement(self._choose)

    def on_event(self, now: float, event: Event, view: ClusterView) -> Iterable[Action]:
        """Place turns that have become ready."""
        if self._lengths is not None:
            self._lengths.on_event(event, view)
        return self._placement.on_event(event, view)

    def _choose(self, trajectory: TrajectoryView, view: ClusterView) -> tuple[ReplicaId, str] | None:
        cap = self._config.max_queue_length
        tokens = self._tokens(trajectory)
        home = view.replicas.get(trajectory.replica_id)
        at_home = home is not None and home.status is ReplicaStatus.READY
        if tokens is None:
            if home is not None and at_home:
                return home.replica_id, "nothing known"
            chosen = least_for_weight(view, view.least_resident, cap)
            return None if chosen is None else (chosen, "nothing known")
        category, rule = self._category(tokens)
        is_sticky = self._config.reroute != "every_turn"
        if home is not None and at_home and is_sticky:
            if self._config.reroute == "never" or home.tp in rule.preferred_tp:
                return home.replica_id, category
            moved = least_resident_of(view, rule.preferred_tp, cap)
            return (moved, category) if moved is not None else (home.replica_id, f"{category}, no room")
        least_of = least_resident_of if is_sticky else first_with_room
        for degrees in (rule.preferred_tp, rule.fallback_tp, view.tp_degrees()):
            chosen = least_of(view, degrees, cap)
            if chosen is not None:
                return chosen, category
            if not self._config.enable_fallback and any(tp in view.tp_degrees() for tp in degrees):
                return None
        return None

    def _tokens(self, trajectory: TrajectoryView) -> float | None:
        if self._lengths is None:
            return trajectory.prompt_tokens
        return self._lengths.total_tokens(trajectory)

    def _category(self, tokens: float) -> tuple[str, RoutingRule]:
        limits, rules = self._config.length_thresholds, self._config.routing_rules
        if tokens <= limits.short:
            return "short", rules.short
        if tokens <= limits.medium:
            return "medium", rules.medium
        if tokens <= limits.long:
            return "long", rules.long
        return "extra_long", rules.extra_long
