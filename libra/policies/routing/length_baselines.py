"""The `length_aware` and `id_turn` routers, baselines that predict lengths without looking at tool results."""

from collections import OrderedDict, deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final, Literal

import numpy as np

from libra.core.actions import Action
from libra.core.events import Event
from libra.core.ids import PromptId, ReplicaId, ReplicaStatus
from libra.core.ranges import at_least
from libra.core.views import ClusterView, TrajectoryView
from libra.policies.prediction.history import CompletedTrajectory, Histories
from libra.policies.prediction.length import MAX_PROMPTS, OnlineLengths
from libra.policies.routing.buckets import (
    DEFAULT_BUCKETS,
    Bucket,
    bucket_of,
    check_buckets,
    choose_by_bucket,
    first_with_room,
    least_for_weight,
    least_resident_of,
)
from libra.policies.routing.placement import Placement

_RECENT: Final = 16
"""The number of a prompt's latest trajectories that vote on its length bucket: one typical group."""
_MAX_TURNS: Final = 64
"""The number of turn indices tracked separately. It covers all but a few percent of the data cards' trajectories."""
_HALVING_VOTES: Final = 1024.0
"""The vote total, over all prompts, at which the counts are halved so that old votes decay."""
_PRIOR: Final = 1.0
"""The weight, in votes, of the distribution over all prompts when it is added to one prompt's own votes."""


@dataclass(frozen=True, slots=True)
class RoutingRule:
    """The TP sizes that serve one category of trajectory length."""

    preferred_tp: tuple[int, ...]
    """The TP sizes to try first."""
    fallback_tp: tuple[int, ...] = ()
    """The TP sizes to use when the preferred ones are full."""


@dataclass(frozen=True, slots=True)
class LengthThresholds:
    """The increasing token limits that divide trajectories into short, medium, long and extra long."""

    short: int = 5000
    """The maximum tokens of a short trajectory."""
    medium: int = 10000
    """The maximum tokens of a medium trajectory."""
    long: int = 15000
    """The maximum tokens of a long trajectory. Anything longer is extra long."""

    def __post_init__(self) -> None:
        if not 0 < self.short < self.medium < self.long:
            raise ValueError(
                f"length_thresholds must increase: 0 < short < medium < long, got short={self.short}, "
                f"medium={self.medium}, long={self.long}"
            )


@dataclass(frozen=True, slots=True)
class RoutingRules:
    """The preferred and fallback TP sizes for each category of trajectory length."""

    short: RoutingRule = RoutingRule((1, 2), (4, 8))
    medium: RoutingRule = RoutingRule((2, 4), (1, 8))
    long: RoutingRule = RoutingRule((4, 8), (2, 1))
    extra_long: RoutingRule = RoutingRule((8, 4), (2, 1))


@dataclass(frozen=True, slots=True)
class LengthAwareConfig:
    """Settings of the `length_aware` router."""

    scheduler_type: Literal["length_aware"] = "length_aware"
    rule: Literal["predicted_length", "input_tokens"] = "predicted_length"
    """Categorise trajectories by their predicted total output length, or by their next prompt's length."""
    length_thresholds: LengthThresholds = field(default_factory=LengthThresholds)
    routing_rules: RoutingRules = field(default_factory=RoutingRules)
    reroute: Literal["on_category_change", "never", "every_turn"] = "on_category_change"
    """When a trajectory may migrate to another replica. `every_turn` ignores where its prefix is cached."""
    enable_fallback: bool = True
    """Use other TP sizes when the preferred ones are full."""
    max_queue_length: int = field(default=100, metadata={"spills": True})
    """The maximum number of trajectories per replica, or of turns under `every_turn`. A full replica passes work on
    to others. The default rises to a replica's share of `max_concurrent_rollouts`, so that it holds nothing back.
    """
    cmlfq_tree_path: str = ""
    """The file stem for saving the trajectory history. A relative path is under the run's `evidence/`."""
    cmlfq_warm_start_tree: str = ""
    """A saved trajectory history to start from: `<stem>.json`, its stem or one log, relative to the
    experiment file.
    """

    def __post_init__(self) -> None:
        at_least(self, 1, "max_queue_length")


class LengthAware:
    """Routes longer trajectories to replicas with larger TP sizes.

    Three thresholds divide lengths into categories. `rule` selects the length:

    - `predicted_length` is the predicted total output (`libra.policies.prediction.length`), which rises as a
      trajectory outlasts the rest of its group. The remaining length would fall towards the end, and cause a
      migration for the last few tokens. Until some trajectory has finished, the lowest load per GPU decides.
    - `input_tokens` is the next prompt's length, as in the Libra paper's public code.

    Each category tries its preferred TP sizes, then (with `enable_fallback`) its fallback sizes and all replicas, and
    takes the least loaded one. The thresholds and sizes come from the public code's `length_aware` scheduler.

    `reroute` sets when a running trajectory may move and lose its prefix cache: `on_category_change` (only if
    its category does not prefer its replica's TP size), `never` or `every_turn`. The last is the public
    code's rule. It takes the first TP size with capacity, and that size's replica with the fewest turns in
    flight.
    """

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
        """Update the length predictor, and assign ready turns to replicas."""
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
        for tp_sizes in (rule.preferred_tp, rule.fallback_tp, view.tp_degrees()):
            chosen = least_of(view, tp_sizes, cap)
            if chosen is not None:
                return chosen, category
            if not self._config.enable_fallback and any(tp in view.tp_degrees() for tp in tp_sizes):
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


@dataclass(frozen=True, slots=True)
class IdTurnConfig:
    """Settings of the `id_turn` router."""

    scheduler_type: Literal["id_turn"] = "id_turn"
    id_turn_buckets: tuple[Bucket, ...] = DEFAULT_BUCKETS
    """The buckets of remaining trajectory length, in increasing order."""
    max_queue_length: int = field(default=100, metadata={"spills": True})
    """The maximum number of trajectories per replica. A full replica passes work on to others. The default
    rises to a replica's share of `max_concurrent_rollouts`, so that it holds nothing back.
    """
    cmlfq_tree_path: str = ""
    """The file stem for saving the trajectory history. A relative path is under the run's `evidence/`."""
    cmlfq_warm_start_tree: str = ""
    """A saved trajectory history to start from: `<stem>.json`, its stem or one log, relative to the
    experiment file.
    """

    def __post_init__(self) -> None:
        check_buckets(self.id_turn_buckets, "id_turn_buckets")
        at_least(self, 1, "max_queue_length")


class TurnVotes:
    """A histogram of finished trajectories' remaining lengths, over length buckets, for each prompt and turn."""

    def __init__(self, buckets: Sequence[Bucket], max_prompts: int = MAX_PROMPTS) -> None:
        self._buckets = buckets
        self._max_prompts = max_prompts
        self._prompts: OrderedDict[PromptId, dict[int, deque[int]]] = OrderedDict()
        self._all: dict[int, list[float]] = {}

    def __len__(self) -> int:
        return len(self._prompts)

    def learn(self, done: CompletedTrajectory) -> None:
        """Record a finished trajectory's remaining-length bucket at its start and after each tool result."""
        turns = self._prompts.get(done.prompt_id)
        if turns is None:
            turns = self._prompts[done.prompt_id] = {}
            if len(self._prompts) > self._max_prompts:
                self._prompts.popitem(last=False)
        else:
            self._prompts.move_to_end(done.prompt_id)
        so_far = (0, *(answer.output_tokens for answer in done.returns[: _MAX_TURNS - 1]))
        for turn, tokens in enumerate(so_far):
            bucket = bucket_of(self._buckets, done.output_tokens - tokens)
            if turn not in turns:
                turns[turn] = deque(maxlen=_RECENT)
            turns[turn].append(bucket)
            self._vote(turn, bucket)

    def _vote(self, turn: int, bucket: int) -> None:
        votes = self._all.get(turn)
        if votes is None:
            votes = self._all[turn] = [0.0] * len(self._buckets)
        elif sum(votes) >= _HALVING_VOTES:
            votes = self._all[turn] = [number / 2 for number in votes]
        votes[bucket] += 1.0

    def shares(self, prompt_id: PromptId, turn: int) -> list[float] | None:
        """Return each length bucket's estimated probability, or None if no trajectory has reached this turn."""
        turn = min(turn, _MAX_TURNS - 1)
        everybody = self._all.get(turn)
        if everybody is None:
            return None
        weight = _PRIOR / sum(everybody)
        votes = [number * weight for number in everybody]
        own = self._prompts.get(prompt_id, {}).get(turn, ())
        for bucket in own:
            votes[bucket] += 1.0
        number = len(own) + _PRIOR
        return [count / number for count in votes]


class IdTurn:
    """Routes to length buckets, predicting the remaining length from prompt id and turn number alone.

    Each finished trajectory of the prompt votes for the bucket of the length that it had left at this
    turn. The distribution over all prompts counts as one more vote, and the bucket with most votes wins. A
    running trajectory changes buckets only for an absolute majority, because moving loses its prefix cache.
    Until some trajectory has finished, the replica with the lowest load per GPU is chosen.

    On mini-swe runs, voting picks the right bucket in 68 % of cases if every vote is followed (data card D7).
    The alternative, requiring the mean and P90 to fall in one bucket, abstains if a long tail separates them,
    which leaves the trajectory wherever it is. It decides in 77 % of cases, and is right in 73 % of those.

    At most `MAX_PROMPTS` x `_MAX_TURNS` x `_RECENT` votes are stored. Turns beyond `_MAX_TURNS` count as the
    last.
    """

    def __init__(
        self, config: IdTurnConfig, rng: np.random.Generator, *, evidence: Sequence[CompletedTrajectory] = ()
    ) -> None:
        self._config = config
        self._histories = Histories()
        self._votes = TurnVotes(config.id_turn_buckets)
        for done in evidence:
            self._votes.learn(done)
        self._placement = Placement(self._choose)

    def on_event(self, now: float, event: Event, view: ClusterView) -> Iterable[Action]:
        """Update the length statistics if a trajectory finished, and route ready turns by predicted length.

        The statistics count the output tokens that finished trajectories had left, by prompt id and turn
        number. They predict a turn's length bucket, which decides the replicas that it may go to.
        """
        done = self._histories.on_event(event, view)
        if done is not None:
            self._votes.learn(done)
        return self._placement.on_event(event, view)

    def _choose(self, trajectory: TrajectoryView, view: ClusterView) -> tuple[ReplicaId, str] | None:
        buckets = self._config.id_turn_buckets
        shares = self._votes.shares(trajectory.prompt_id, trajectory.turn)
        wanted: int | None = None
        if shares is not None:
            most = max(shares)
            # Ties go to the longer bucket.
            wanted = max(index for index, share in enumerate(shares) if share == most)
            if trajectory.turn and most <= 0.5:
                wanted = None
        return choose_by_bucket(buckets, wanted, trajectory, view, self._config.max_queue_length)
