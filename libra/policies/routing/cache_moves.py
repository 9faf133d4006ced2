"""Decides when to copy a trajectory's KV cache to another replica, and learns what copies cost.

When a tool call starts, the cache is copied if the time saved on another replica exceeds the cost of moving.
That cost is the part of the copy that outlasts the tool call, plus the prefill of tokens that do not arrive.

When the next turn is ready, the replica is chosen again, and a move uses the cheaper of a copy and a prefill.
At most one copy starts at that point, and none after a failed copy.

The predictions are calibrated by observed copy times and, for each pair of TP sizes, by the fraction of the
context that did not arrive. Pairs for which almost nothing arrives are no longer tried. Caches are never
copied between different weight versions.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, TypeAlias

import numpy as np

from libra.core import events as ev
from libra.core.actions import MigrateTrajectory
from libra.core.ids import (
    FailureKind,
    NextStep,
    NodeId,
    Place,
    ReplicaId,
    ReplicaStatus,
    TrajectoryId,
    WeightVersion,
)
from libra.core.views import ClusterView, TrajectoryView
from libra.cost.kv_transfer import MigrationCost
from libra.policies.routing.finish_time import Chosen, CopyTimes, FinishTimes, Load, ReplicaLoads
from libra.workloads.table import Floats

Beyond: TypeAlias = Callable[[Floats], Floats]
"""A function from KV copy times, [replicas], to the part of each that is expected to delay the next turn."""

_AVERAGING_COPIES: Final = 32.0
"""The number of KV copies over which the copy time and the delivered fraction are averaged."""
_MAX_FACTOR: Final = 1000.0
"""The cap on a KV copy's observed slowdown. Copies take milliseconds over NVLink, but seconds through files."""
_MIN_DELIVERED_FRACTION: Final = 0.1
"""The fraction of copied KV cache that must arrive for a pair of TP sizes to be tried again.

Without any success, a pair falls below it after eight rejected copies.
"""


class _Ratio:
    """An exponentially weighted ratio of observed to expected values, starting at 1 with weight `prior`.

    `prior` has the unit of the expected values.
    """

    __slots__ = ("_expected", "_seen")

    def __init__(self, prior: float) -> None:
        self._seen = self._expected = prior

    def learn(self, seen: float, expected: float) -> None:
        keep = 1.0 - 1.0 / _AVERAGING_COPIES
        self._seen = keep * self._seen + seen
        self._expected = keep * self._expected + expected

    @property
    def value(self) -> float:
        return self._seen / self._expected


@dataclass(slots=True, eq=False)
class _Copy:
    """The record of one KV cache copy to the replica `target`.

    Attributes:
        tokens: The context length to copy.
        pair: The source and target TP sizes.
        version: The weight version of the cache.
    """

    asked_s: float
    tokens: int
    pair: tuple[int, int]
    per_token_s: float
    target: ReplicaId
    version: WeightVersion
    arrived: bool = False
    failed: bool = False


class CopyCosts:
    """Predicts the cost of KV cache copies between replicas, calibrated by past copies.

    Args:
        loads: Supplies the replicas and their order in arrays.
    """

    def __init__(self, cost: MigrationCost, loads: ReplicaLoads) -> None:
        self._cost = cost
        self._loads = loads
        self._slowness: _Ratio | None = None  # None until the first copy, which means no correction.
        self._arriving: dict[tuple[int, int], _Ratio] = {}
        self._copies: dict[TrajectoryId, _Copy] = {}
        self._tp_sizes: list[int] = []
        self._tp_size_at = np.zeros(0, dtype=np.int64)
        self._versions = np.zeros(0, dtype=np.int64)
        self._per_token_s: dict[tuple[int, NodeId], Floats] = {}

    def __len__(self) -> int:
        """Return the number of KV copies being tracked. Each is tracked until the turn after it ends."""
        return len(self._copies)

    def on_event(self, now: float, event: ev.Event, view: ClusterView) -> None:
        """Learn from the outcomes of KV copies, and track each replica's weight version."""
        match event:
            case ev.TurnFinished():
                self._on_turn_finished(event)
            case ev.TrajectoryMigrated():
                self._arrived(now, event)
            case ev.ActionFailed() if isinstance(view.closed, MigrateTrajectory):
                copy = self._copies.get(view.closed.trajectory_id)
                if copy is not None:
                    copy.failed = True
                    if event.kind is not FailureKind.REPLICA_LOST:
                        self._learn_share(copy, 0)
            case ev.TrajectoryFinished():
                self._copies.pop(event.trajectory_id, None)
            case ev.WeightsLoaded() | ev.ReplicaReady():
                index = self._loads.index.get(event.replica_id, len(self._versions))
                if index < len(self._versions):
                    self._versions[index] = view.replicas[event.replica_id].weight_version
            case ev.TurnFailed() | ev.TrainStepFinished() | ev.MetricsSampled():
                if self._copies:
                    self._purge(event, view)
            case _:
                pass

    def has_failed(self, trajectory_id: TrajectoryId) -> bool:
        """Return whether the trajectory's last KV copy failed, with no turn since."""
        copy = self._copies.get(trajectory_id)
        return copy is not None and copy.failed

    def costs(self, home: ReplicaId, context_tokens: int, beyond: Beyond, view: ClusterView) -> CopyTimes:
        """Predict the cost of copying `context_tokens` of KV cache from the replica `home` to each replica.

        Args:
            beyond: Maps each copy's duration to the next turn's wait, which is less if a tool call overlaps
                it.
        """
        self._sync_replicas(view)
        source = view.replicas[home]
        latency_s = self._cost.config.latency_s
        copy_s = self._slowness_now() * (latency_s + self._per_token(home, view) * context_tokens)
        visible_s = beyond(copy_s)
        missing = np.array([1.0 - self._share((source.tp, tp)) for tp in self._tp_sizes])[self._tp_size_at]
        possible = (self._versions == source.weight_version) & (missing <= 1.0 - _MIN_DELIVERED_FRACTION)
        return CopyTimes(np.where(possible, visible_s, np.inf), missing)

    def begun(self, now: float, action: MigrateTrajectory, context_tokens: int, view: ClusterView) -> None:
        """Start tracking a KV copy that has just been requested."""
        source, target = view.replicas[action.source], view.replicas[action.target]
        per_token_s = float(self._per_token(action.source, view)[self._loads.index[action.target]])
        self._copies[action.trajectory_id] = _Copy(
            now,
            context_tokens,
            (source.tp, target.tp),
            per_token_s,
            action.target,
            target.weight_version,
        )

    def _slowness_now(self) -> float:
        return 1.0 if self._slowness is None else self._slowness.value

    def _share(self, pair: tuple[int, int]) -> float:
        known = self._arriving.get(pair)
        return 1.0 if known is None else known.value

    def _arrived(self, now: float, event: ev.TrajectoryMigrated) -> None:
        copy = self._copies.get(event.trajectory_id)
        if copy is None:
            return
        copy.arrived = True
        expected_s = self._cost.config.latency_s + copy.per_token_s * event.num_tokens
        if event.num_tokens and expected_s > 0.0:
            if self._slowness is None:
                self._slowness = _Ratio(expected_s)
            took_s = min(max(0.0, now - copy.asked_s), _MAX_FACTOR * expected_s)
            self._slowness.learn(took_s, expected_s)

    def _on_turn_finished(self, event: ev.TurnFinished) -> None:
        copy = self._copies.pop(event.trajectory_id, None)
        if copy is None or not copy.arrived or event.replica_id != copy.target:
            return
        if event.version_first == copy.version:  # A weight load may have cleared the cache.
            self._learn_share(copy, min(event.cached_tokens, copy.tokens))

    def _learn_share(self, copy: _Copy, tokens: int) -> None:
        if copy.tokens > 0:
            self._arriving.setdefault(copy.pair, _Ratio(1.0)).learn(tokens / copy.tokens, 1.0)

    def _purge(
        self, event: ev.TurnFailed | ev.TrainStepFinished | ev.MetricsSampled, view: ClusterView
    ) -> None:
        """Stop tracking the KV copies of dropped trajectories, and of one whose turn has just failed.

        The failed turn was the one that would have shown how much of the copy arrived.
        """
        if isinstance(event, ev.TurnFailed):
            self._copies.pop(event.trajectory_id, None)
        for gone in [known for known in self._copies if known not in view.trajectories]:
            del self._copies[gone]

    def _sync_replicas(self, view: ClusterView) -> None:
        """Rebuild the per-replica arrays if replicas were added.

        Replicas are never removed, and each keeps its TP size and node.
        """
        loads = self._loads
        if len(loads.ids) != len(view.replicas):
            loads.see(view)
        if len(self._versions) == len(loads.ids):
            return
        replicas = [view.replicas[replica_id] for replica_id in loads.ids]
        self._tp_sizes = sorted({replica.tp for replica in replicas})
        self._tp_size_at = np.array([self._tp_sizes.index(replica.tp) for replica in replicas])
        self._versions = np.array([replica.weight_version for replica in replicas])
        self._per_token_s.clear()

    def _per_token(self, source: ReplicaId, view: ClusterView) -> Floats:
        """Return the KV copy time per token from `source` to each replica, in seconds."""
        here = view.replicas[source]
        key = here.tp, here.node_id
        known = self._per_token_s.get(key)
        if known is None:
            others = [view.replicas[replica_id] for replica_id in self._loads.ids]
            known = self._per_token_s[key] = np.array(
                [
                    self._cost.per_token_s(here.tp, other.tp, same_node=other.node_id == here.node_id)
                    for other in others
                ]
            )
        return known


Outlasting: TypeAlias = Callable[[ev.TurnFinished, Floats], Floats]
"""A function that predicts by how many seconds each of k durations will outlast the tool call after a turn."""

_COPYABLE_STATUSES = (ReplicaStatus.READY, ReplicaStatus.DRAINING, ReplicaStatus.DRAINED)
"""The statuses in which a replica's KV cache can be copied."""


class CacheMoves:
    """Decides when to migrate a trajectory by copying its KV cache, and tracks the copies.

    Args:
        remaining_of: Predicts the remaining output tokens of a trajectory whose tool call has just started.
    """

    def __init__(
        self,
        finish: FinishTimes,
        cost: MigrationCost,
        remaining_of: Callable[[TrajectoryView], float],
        outlasting: Outlasting,
    ) -> None:
        self._finish = finish
        self._costs = CopyCosts(cost, finish.loads)
        self._remaining_of = remaining_of
        self._outlasting = outlasting
        self._now = 0.0
        # The trajectory that this event made ready, unless the event was the end of a copy.
        self._ready: TrajectoryId | None = None

    def __len__(self) -> int:
        """Return the number of KV copies being tracked. Each is tracked until the turn after it ends."""
        return len(self._costs)

    def on_event(self, now: float, event: ev.Event, view: ClusterView) -> None:
        """Update the tracked KV copies. Call this on every event, after `FinishTimes.on_event`."""
        self._now = now
        self._costs.on_event(now, event, view)
        self._ready = event.trajectory_id if isinstance(event, (ev.ToolReturned, ev.TurnFailed)) else None
        if isinstance(event, ev.ActionFailed) and isinstance(view.closed, MigrateTrajectory):
            self._restore_load(view.closed.trajectory_id, view)

    def as_tool_begins(self, event: ev.TurnFinished, view: ClusterView) -> tuple[MigrateTrajectory, ...]:
        """Return a KV cache migration to overlap with the tool call that just started, if one pays off.

        If so, the router's load estimate counts the trajectory on the target replica from now on.
        """
        trajectory = view.trajectories.get(event.trajectory_id)
        if event.next_step is NextStep.END or trajectory is None or trajectory.place is not Place.IN_TOOL:
            return ()
        loads = self._finish.loads
        booked = loads.by_trajectory.get(event.trajectory_id)
        home = self._holder(trajectory, view)
        if booked is None or home is None or trajectory.migrating:
            return ()
        costs = self._costs.costs(
            home, trajectory.prompt_tokens, lambda work_s: self._outlasting(event, work_s), view
        )
        remaining_tokens = self._remaining_of(trajectory)
        chosen = self._finish.choose(self._now, trajectory, remaining_tokens, view, costs)
        if chosen is not None and chosen.by_copy and self._can_copy(home, chosen.replica_id, view):
            return (
                self._start_copy(
                    trajectory, home, chosen, f"in its tool, about {remaining_tokens:.0f} tokens left", view
                ),
            )
        loads.forget(event.trajectory_id)
        loads.book(event.trajectory_id, booked)
        return ()

    def choose(
        self, trajectory: TrajectoryView, remaining_tokens: float, why: str, view: ClusterView
    ) -> Chosen | MigrateTrajectory | None:
        """Return the best replica for a trajectory's next turn, or a KV cache migration to run first.

        The result is None if no replica is ready.

        Args:
            remaining_tokens: The predicted remaining output tokens.
            why: The reason to record in a migration.
        """
        home = self._holder(trajectory, view)
        costs: CopyTimes | None = None
        trajectory_id = trajectory.trajectory_id
        if home is not None and trajectory_id == self._ready and not self._costs.has_failed(trajectory_id):
            costs = self._costs.costs(home, trajectory.prompt_tokens, lambda work_s: work_s, view)
        chosen = self._finish.choose(self._now, trajectory, remaining_tokens, view, costs)
        if chosen is None or home is None or not chosen.by_copy:
            return chosen
        if not self._can_copy(home, chosen.replica_id, view):
            return self._finish.choose(self._now, trajectory, remaining_tokens, view)
        return self._start_copy(trajectory, home, chosen, why, view)

    def _start_copy(
        self, trajectory: TrajectoryView, home: ReplicaId, chosen: Chosen, why: str, view: ClusterView
    ) -> MigrateTrajectory:
        reason = f"{why}, moves for {chosen.gain:.0%}" if chosen.gain else f"{why}, its replica closes"
        action = MigrateTrajectory(trajectory.trajectory_id, home, chosen.replica_id, reason)
        self._costs.begun(self._now, action, trajectory.prompt_tokens, view)
        return action

    @staticmethod
    def _holder(trajectory: TrajectoryView, view: ClusterView) -> ReplicaId | None:
        """Return the replica with the trajectory's KV cache, or None unless it is serving, draining or drained."""
        home = view.replicas.get(trajectory.replica_id)
        return home.replica_id if home is not None and home.status in _COPYABLE_STATUSES else None

    @staticmethod
    def _can_copy(home: ReplicaId, target: ReplicaId, view: ClusterView) -> bool:
        """Return whether neither replica is loading weights.

        A KV copy is rejected if the two weight versions differ when it completes, which a load could cause.
        """
        return not (view.replicas[home].loading or view.replicas[target].loading)

    def _restore_load(self, trajectory_id: TrajectoryId, view: ClusterView) -> None:
        """Count a trajectory on its original replica again, after a KV copy failed during its tool call.

        Nothing changes if the tool has already returned, since the router then chooses a replica anew.
        """
        loads = self._finish.loads
        trajectory, booked = view.trajectories.get(trajectory_id), loads.by_trajectory.get(trajectory_id)
        if trajectory is None or booked is None or trajectory.place is not Place.IN_TOOL:
            return
        home = loads.index.get(trajectory.replica_id)
        if home is not None:
            loads.forget(trajectory_id)
            loads.book(
                trajectory_id,
                Load(home, booked.remaining_tokens, booked.context_tokens, booked.since_s),
            )
