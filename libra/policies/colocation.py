"""Time-sharing of GPUs between the trainer and the replicas (`colocate: true`), for any training policy.

The cycle is: the replicas on the trainer's GPUs sleep, the trainer steps and publishes, and they wake with the new
weights. Turns in flight when a replica goes to sleep keep their tokens. They resume on a dedicated replica, which has
GPUs of its own and never sleeps, or after the wake-up.
"""

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from typing import Final

from libra.core import events as ev
from libra.core.actions import Action, SleepReplica, WakeReplica
from libra.core.ids import GroupId, Place, ReplicaStatus
from libra.core.state import VACANT
from libra.core.views import ClusterView, GroupView, ReplicaView

_FIRST_SHARE: Final = 0.75
"""Of a batch: the take-back point until a step has been measured."""
_SMOOTHING: Final = 0.5
"""Weight of the newest step in the take-back point."""


def shared_replicas(view: ClusterView) -> list[ReplicaView]:
    """The replicas on the GPUs of a colocated trainer."""
    dedicated = view.trainer.dedicated_replicas
    return [each for each in view.replicas.values() if each.replica_id not in dedicated]


def trainer_may_step(view: ClusterView) -> bool:
    """Whether the trainer's GPUs are free of replicas. Always true when it has GPUs of its own."""
    return not view.trainer.colocated or all(each.status in VACANT for each in shared_replicas(view))


def sleep_replicas(view: ClusterView) -> Iterator[Action]:
    """Vacate the GPUs for a train step. A starting replica cannot sleep, so the others serve until it is up."""
    replicas = shared_replicas(view)
    if any(replica.status is ReplicaStatus.STARTING for replica in replicas):
        return
    for replica in replicas:
        if replica.status is ReplicaStatus.READY:
            yield SleepReplica(replica.replica_id, f"step {view.trainer.version + 1}")


def wake_replicas(view: ClusterView) -> Iterator[Action]:
    """Return the GPUs to rollout. Call it only while the trainer does not occupy them."""
    for replica in view.replicas.values():
        if replica.status is ReplicaStatus.ASLEEP:
            yield WakeReplica(replica.replica_id, f"version {view.trainer.published_version}")


class TakeBack:
    """Decides when a streaming trainer takes its GPUs back from rollout, before its batch is complete.

    It does so once enough finished trajectories wait. Too early, the dedicated replicas are crowded while the trainer
    idles; too late, the step ends long after its last group. So after each step the number moves towards the one at
    the latest moment that would not have delayed that step. share: a fixed number instead, as a share of the batch.
    """

    def __init__(self, batch_size: int, share: float | None) -> None:
        self._learns = share is None
        self._threshold = batch_size * (_FIRST_SHARE if share is None else share)
        self._finished: list[tuple[float, int]] = [(0.0, 0)]  # since the last step: time, number waiting
        self._completed_s: dict[GroupId, float] = {}
        self._arrivals: list[tuple[float, int]] = []  # of the running step's groups: time, tokens
        self._busy_s = 0.0

    def is_due(self, view: ClusterView) -> bool:
        """Whether the trainer should have its GPUs now, if it has anything to accumulate."""
        trainer = view.trainer
        if trainer.accumulated:
            return True
        return view.count(Place.FINISHED) >= self._threshold and any(
            view.replicas[each].status is ReplicaStatus.READY for each in trainer.dedicated_replicas
        )

    def note(self, now: float, event: ev.Event, view: ClusterView) -> None:
        """Follow the trajectories' ends and the trainer's work."""
        match event:
            case ev.TrajectoryFinished() if not view.trainer.stepping:
                self._finished.append((now, view.count(Place.FINISHED) + view.count(Place.TRAINING)))
                for group_id in view.complete_groups:
                    self._completed_s.setdefault(group_id, now)
            case ev.GradientsAccumulated():
                self._busy_s += event.finished_s - event.started_s
            case ev.TrainStepFinished():
                if self._learns and self._arrivals:
                    ideal = self._in_hindsight(self._busy_s + event.finished_s - event.started_s)
                    self._threshold += _SMOOTHING * (ideal - self._threshold)
                self._finished, self._busy_s = [(now, view.count(Place.FINISHED))], 0.0
                self._completed_s = dict.fromkeys(view.complete_groups, now)
            case _:
                pass

    def note_batch(self, batch: Sequence[GroupView]) -> None:
        """A step begins on these groups."""
        now = self._finished[-1][0]  # a drop may have completed a group since
        self._arrivals = sorted(
            (self._completed_s.get(each.group_id, now), each.num_tokens) for each in batch
        )

    def _in_hindsight(self, work_s: float) -> int:
        """How many trajectories waited at the last moment from which the trainer would never have run dry."""
        per_token_s = work_s / max(1, sum(tokens for _, tokens in self._arrivals))
        latest_s, before_s = self._finished[0][0], 0.0
        for completed_s, tokens in self._arrivals:
            latest_s = max(latest_s, completed_s - before_s)
            before_s += tokens * per_token_s
        return self._finished[bisect_right(self._finished, latest_s, key=lambda each: each[0]) - 1][1]
