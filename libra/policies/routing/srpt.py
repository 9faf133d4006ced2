"""The `srpt` router, which schedules by predicted remaining processing time."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final, Literal

import numpy as np

from libra.core import events as ev
from libra.core.actions import Action
from libra.core.asynchrony import NO_LIMIT_IN_FLIGHT
from libra.core.events import Event
from libra.core.ids import ReplicaId, ReplicaStatus, TrajectoryId
from libra.core.ranges import at_least
from libra.core.views import ClusterView, TrajectoryView
from libra.policies.prediction.history import CompletedTrajectory
from libra.policies.prediction.length import OnlineLengths
from libra.policies.routing.placement import Placement
from libra.workloads.table import Floats


class WorkLedger:
    """Tracks the predicted remaining tokens on each replica, relative to its capacity.

    Args:
        weight_of: Returns the relative capacity of a TP size.
    """

    def __init__(self, weight_of: Callable[[int], float]) -> None:
        self._weight_of = weight_of
        self._booked: dict[TrajectoryId, tuple[int, float]] = {}
        self._ids: list[ReplicaId] = []
        self._index: dict[ReplicaId, int] = {}
        self._work: Floats = np.zeros(0)
        self._per_weight: Floats = np.zeros(0)

    def __len__(self) -> int:
        return len(self._booked)

    def on_event(self, event: ev.Event, view: ClusterView) -> None:
        """Remove the work of finished and dropped trajectories."""
        match event:
            case ev.TrajectoryFinished():
                self.forget(event.trajectory_id)
            case ev.TrainStepFinished() | ev.TurnFailed():
                live = view.trajectories
                for gone in [known for known in self._booked if known not in live]:
                    self.forget(gone)
            case _:
                pass

    def book(self, trajectory_id: TrajectoryId, replica_id: ReplicaId, tokens: float) -> None:
        """Assign a trajectory's predicted remaining tokens to a replica, replacing any earlier assignment."""
        self.forget(trajectory_id)
        index = self._index[replica_id]
        self._booked[trajectory_id] = (index, tokens)
        self._work[index] += tokens

    def forget(self, trajectory_id: TrajectoryId) -> None:
        """Remove a trajectory's predicted tokens from its replica's load."""
        booked = self._booked.pop(trajectory_id, None)
        if booked is not None:
            index, tokens = booked
            self._work[index] -= tokens

    def load(self, replica_id: ReplicaId, view: ClusterView) -> float:
        """Return a replica's predicted remaining tokens divided by its capacity. It must be in `view`."""
        self._sync_replicas(view)
        index = self._index[replica_id]
        return float(self._work[index] * self._per_weight[index])

    def least(self, tokens: float, view: ClusterView, cap: int) -> tuple[ReplicaId, float] | None:
        """Return the ready replica with the least work per capacity after adding `tokens`, and that load.

        Replicas with `cap` or more trajectories are skipped, and the result is None if none remains. Ties go
        to the replica that was added first.
        """
        self._sync_replicas(view)
        loads = (self._work + tokens) * self._per_weight
        while len(loads):
            index = int(loads.argmin())
            if loads[index] == np.inf:
                break
            replica = view.replicas[self._ids[index]]
            if replica.status is ReplicaStatus.READY and replica.num_resident + replica.peer_resident < cap:
                return replica.replica_id, float(loads[index])
            loads[index] = np.inf
        return None

    def _sync_replicas(self, view: ClusterView) -> None:
        if len(self._ids) == len(view.replicas):  # Replicas are added but never removed.
            return
        self._ids += [replica_id for replica_id in view.replicas if replica_id not in self._index]
        self._index = {replica_id: index for index, replica_id in enumerate(self._ids)}
        self._work = np.concatenate([self._work, np.zeros(len(self._ids) - len(self._work))])
        self._per_weight = np.array([1.0 / self._weight_of(view.replicas[known].tp) for known in self._ids])


_UNKNOWN_TOKENS: Final = 1_000.0
"""The remaining length assumed until some trajectory has finished. It only needs to be the same for all."""
_PREFILL_PER_DECODE: Final = 16
"""The number of prompt tokens whose prefill costs as much as decoding one token, counting the delay to
others.

Prefill is about 500 times faster than decoding one sequence (docs/reference/costs.md), but about 30 sequences
wait for it.
"""
_MAX_PRIORITY: Final = 2**31 - 1
"""The largest request priority, chosen to fit any engine's integer type."""


@dataclass(frozen=True, slots=True)
class SrptConfig:
    """Settings of the `srpt` router."""

    scheduler_type: Literal["srpt"] = "srpt"
    order: Literal["shortest", "longest"] = "shortest"
    """Serve the shortest or the longest predicted remaining work first."""
    weights: dict[int, float] = field(default_factory=dict[int, float])
    """The relative capacity of each TP size. The default is the TP size itself."""
    rebalance_ratio: float = 2.0
    """Migrate a trajectory if its replica has this many times the best replica's work per weight. 0 disables this."""
    max_queue_length: int = NO_LIMIT_IN_FLIGHT
    """The maximum number of trajectories per replica."""
    cmlfq_tree_path: str = ""
    """The file stem for saving the trajectory history. A relative path is under the run's `evidence/`."""
    cmlfq_warm_start_tree: str = ""
    """A saved trajectory history to start from: `<stem>.json`, its stem or one log, relative to the
    experiment file.
    """

    def __post_init__(self) -> None:
        if any(weight <= 0 for weight in self.weights.values()):
            raise ValueError(f"weights must be positive, got {self.weights}")
        if self.rebalance_ratio != 0 and self.rebalance_ratio < 1:
            raise ValueError(
                f"rebalance_ratio must be at least 1, or 0 for never, got {self.rebalance_ratio}"
            )
        at_least(self, 1, "max_queue_length")


class Srpt:
    """Serves the trajectories with the shortest, or longest, predicted remaining length first.

    The remaining length is predicted for every turn (`libra.policies.prediction.length`). It orders the router's
    queue and, under `scheduling_policy: priority`, the engines' queues. `shortest` minimises the mean finish
    time. `longest` starts the tail early, so a batch ends sooner (Heddle, arXiv 2603.28101).

    A new trajectory goes to the replica with the least predicted work per weight, by default its TP size. It
    stays with its prefix cache unless that replica has `rebalance_ratio` times the work of the best one, and
    enough tokens remain to pay for a prefill. Until some trajectory has finished, all count as equally long.
    """

    sets_priorities = True

    def __init__(
        self, config: SrptConfig, rng: np.random.Generator, *, evidence: Sequence[CompletedTrajectory] = ()
    ) -> None:
        self._config = config
        self._lengths = OnlineLengths(evidence)
        self._work = WorkLedger(self._weight)
        self._placement = Placement(self._choose, self._rank)

    def on_event(self, now: float, event: Event, view: ClusterView) -> Iterable[Action]:
        """Learn lengths from finished trajectories, and assign ready turns to replicas."""
        self._lengths.on_event(event, view)
        self._work.on_event(event, view)
        return self._placement.on_event(event, view)

    def _remaining_tokens(self, trajectory: TrajectoryView) -> float:
        remaining = self._lengths.remaining_tokens(trajectory)
        return _UNKNOWN_TOKENS if remaining is None else remaining

    def _rank(self, trajectory: TrajectoryView) -> int:
        rank = min(_MAX_PRIORITY, int(self._remaining_tokens(trajectory)))
        return rank if self._config.order == "shortest" else -rank

    def _choose(self, trajectory: TrajectoryView, view: ClusterView) -> tuple[ReplicaId, str] | None:
        remaining = self._remaining_tokens(trajectory)
        work, cap = self._work, self._config.max_queue_length
        work.forget(trajectory.trajectory_id)
        home = view.replicas.get(trajectory.replica_id)
        why = f"{remaining:.0f} tokens to come"
        least: tuple[ReplicaId, float] | None = None
        if home is None or home.status is not ReplicaStatus.READY:
            least = work.least(remaining, view, cap)
            if least is None:
                return None
        elif self._config.rebalance_ratio and remaining * _PREFILL_PER_DECODE >= trajectory.prompt_tokens:
            least = work.least(remaining, view, cap)
            here = work.load(home.replica_id, view) + remaining / self._weight(home.tp)
            if least is not None and here < least[1] * self._config.rebalance_ratio:
                least = None
        if least is None:
            assert home is not None
            work.book(trajectory.trajectory_id, home.replica_id, remaining)
            return home.replica_id, f"{why}, sticky"
        work.book(trajectory.trajectory_id, least[0], remaining)
        return least[0], why

    def _weight(self, tp: int) -> float:
        return self._config.weights.get(tp, tp)
