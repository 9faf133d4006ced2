"""The transfer of shared GPUs from rollout to a colocated trainer before its batch is complete."""

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

import numpy as np

from libra.core import events as ev
from libra.core.actions import AccumulateGradients
from libra.core.bookkeeping.ranks import sleeping_together
from libra.core.ids import Place, ReplicaStatus
from libra.core.views import ClusterView, GroupView, ReplicaView
from libra.policies.colocation import dp_ranks_of, shared_in, shared_replicas

_READY: Final = ReplicaStatus.READY
_ACTIVE: Final = frozenset({Place.READY, Place.GENERATING, Place.IN_TOOL})
_NEWEST_WEIGHT: Final = 0.3
"""The weight of the latest train step in the moving averages."""
_MAX_KV_FRACTION: Final = 0.8
"""The fraction of their KV caches that the replicas left awake may need at most, since contexts keep growing."""
_WAIT_MARGIN: Final = 5.0
"""A safety margin against taking GPUs too early. Each batch's worth of trajectories in flight adds this many
times the expected wait for the batch. Tuned on simulations at staleness 0 to 4.
"""
_GPU_HEADROOM: Final = 1.5
"""The GPUs to reclaim per GPU that the complete groups would keep busy for the expected wait. It exceeds 1
because more groups will complete.
"""
_FIRST_STEP_MAX_LOAD: Final = 0.25
"""In the first step, the maximum load on a replica left awake, as a fraction of its load under a full batch."""
_FIRST_STEP_KV_FRACTION: Final = 0.05
"""In the first step, the maximum KV cache usage of the replicas left awake. Long contexts slow decoding most."""


class _Point(NamedTuple):
    """A snapshot of the progress in collecting the next batch.

    Attributes:
        finished: The number of the batch's trajectories that have finished.
        tokens: The number of tokens in all complete groups. It is tracked only in on-policy runs, and is
            otherwise 0.
    """

    time_s: float
    finished: int
    tokens: int


class RolloutShrinker:
    """Decides when a colocated trainer takes GPUs from rollout to train on part of an unfinished batch.

    Data-parallel ranks accumulate gradients independently, so their GPUs are reclaimed one rank at a time.
    The trainer takes as many GPUs as it could keep busy until the batch is complete. The available work is
    the complete groups and, in on-policy runs, the groups expected next.

    The trainer thus takes few GPUs early in a batch, and all but one replica's near the end. Taking an empty
    replica costs nothing. Trainer speed and batch progress are estimated from earlier steps. An on-policy
    run also takes GPUs in its first step, before there are estimates.

    Args:
        wait_s: Returns the training policy's own estimate of the time until the batch is complete, or None.
    """

    def __init__(
        self,
        groups_per_step: int,
        group_size: int,
        max_staleness: int,
        wait_s: Callable[[ClusterView], float | None],
    ) -> None:
        self._wait_s = wait_s
        self._groups_per_step, self._max_staleness = groups_per_step, max_staleness
        self._batch_size = groups_per_step * group_size
        self._progress = [_Point(0.0, 0, 0)]  # Snapshots since the last train step.
        # Indexed by the number of finished trajectories. NaN until a batch has passed that number.
        self._remaining_s = np.full(self._batch_size + 1, np.nan)
        self._remaining_tokens = np.full(self._batch_size + 1, np.nan)
        self._token_gpu_s = 0.0
        self._step_gpu_s = 0.0  # GPU-seconds spent so far on the current step.
        self._may_admit = False  # True if admission, which runs later, may start work on the current event.

    def note(self, now: float, event: ev.Event, view: ClusterView) -> None:
        """Update the estimates of batch progress and trainer speed from an event."""
        self._may_admit = isinstance(event, ev.ReplicaReady | ev.WeightsLoaded | ev.PromptsFetched)
        match event:
            case ev.TrajectoryFinished() if not view.trainer.stepping and self._wait_s(view) is None:
                self._progress.append(self._snapshot(now, view))
            case ev.GradientsAccumulated() if isinstance(view.closed, AccumulateGradients):
                share = len(view.closed.dp_ranks) / float(_dp_size(view)) or 1.0
                self._step_gpu_s += (event.finished_s - event.started_s) * share * _train_gpus(view)
            case ev.TrainStepFinished():
                gpu_s = self._step_gpu_s + (event.finished_s - event.started_s) * _train_gpus(view)
                weight = _NEWEST_WEIGHT if self._token_gpu_s else 1.0
                self._token_gpu_s += weight * (gpu_s / max(1, event.num_tokens) - self._token_gpu_s)
                self._update_progress_curve(event.num_tokens)
                self._progress, self._step_gpu_s = [self._snapshot(now, view)], 0.0
            case _:
                pass

    def may_take(self, view: ClusterView) -> bool:
        """Return False if a cheap check shows that the trainer should take no replica from rollout now.

        True means only that the full check, `replicas_to_take`, is needed.
        """
        held, complete = view.trainer.accumulated, view.complete_groups
        if view.trainer.stepping or view.trainer.accumulating or len(complete) == len(held):
            return False
        ready, taken = shared_in(view, _READY), set(held)
        missing_gpus = self._wanted_gpus([each for key, each in complete.items() if key not in taken], view)
        away = [each for each in view.replicas.values() if each.status is not _READY]
        missing_gpus -= sum(
            [each.tp for each in away if each.replica_id not in view.trainer.dedicated_replicas]
        )
        return any(missing_gpus >= each.tp or not each.num_resident for each in ready)

    def replicas_to_take(self, waiting: Sequence[GroupView], view: ClusterView) -> list[ReplicaView]:
        """Return the rollout replicas to put to sleep so that the trainer can accumulate the `waiting` groups."""
        ready, shared = view.replicas_in(_READY), shared_in(view, _READY)
        missing_gpus = (
            self._wanted_gpus(waiting, view) - _train_gpus(view) + sum([each.tp for each in shared])
        )
        unrouted = view.count(Place.READY) + view.count(Place.STARTING) + view.fetching
        to_come = self._may_admit or unrouted or any(each.loading for each in ready)
        taken: list[ReplicaView] = []
        if not any(missing_gpus >= each.tp or not (to_come or each.num_resident) for each in shared):
            return taken
        left = ready
        for block in sorted(_blocks(shared, view), key=_load):
            left = [each for each in left if each not in block]
            gpus = sum([each.tp for each in block])
            is_spare = not to_come and not _load(block)
            if not left or not (is_spare or (missing_gpus >= gpus and _has_capacity(left, ready, view))):
                break
            taken += block
            missing_gpus -= gpus
        return taken

    def _wanted_gpus(self, waiting: Sequence[GroupView], view: ClusterView) -> float:
        """Return the most GPUs that the trainer could keep busy until the batch is complete.

        The estimate from earlier steps includes a margin for a batch that arrives late.
        """
        wait_s = self._wait_s(view)
        if wait_s is not None:
            return (
                _GPU_HEADROOM
                * self._token_gpu_s
                * sum([group.num_tokens for group in waiting])
                / max(wait_s, 1e-9)
            )
        if not (self._max_staleness or self._token_gpu_s):
            return self._guessed_gpus(view)
        finished = self._progress[-1].finished
        if not self._remaining_s[finished] > 0:
            return 0.0
        tokens = sum([group.num_tokens for group in waiting])
        if self._max_staleness:  # Overlapping batches finish too irregularly to count on future groups.
            tokens_per_s = tokens / float(self._remaining_s[finished])
        else:  # `fmax` treats unknown (NaN) entries as 0.
            until_s = self._remaining_s[finished] - np.fmax(self._remaining_s[finished + 1 :], 0.0)
            arriving = self._remaining_tokens[finished] - np.fmax(self._remaining_tokens[finished:-1], 0.0)
            tokens_per_s = float(((tokens + np.maximum(arriving, 0.0)) / np.maximum(until_s, 1e-9)).min())
        return self._token_gpu_s * tokens_per_s / (1 + _WAIT_MARGIN * view.num_active / self._batch_size)

    def _guessed_gpus(self, view: ClusterView) -> float:
        """Return how many GPUs the trainer can take from rollout while barely slowing down decoding.

        This heuristic serves the first step, when there are no timings yet.
        """
        unfinished = self._batch_size - view.count(Place.FINISHED) - view.count(Place.TRAINING)
        ready = shared_in(view, _READY)
        polled = sum([each.sampled.kv_used_fraction * each.tp for each in ready if each.sampled])
        by_count = _train_gpus(view) * max(0, unfinished) / (_FIRST_STEP_MAX_LOAD * self._batch_size)
        return _train_gpus(view) - max(by_count, polled / _FIRST_STEP_KV_FRACTION)

    def _snapshot(self, now: float, view: ClusterView) -> _Point:
        tokens = (
            0 if self._max_staleness else sum([group.num_tokens for group in view.complete_groups.values()])
        )
        return _Point(now, min(self._num_finished(view), self._batch_size), tokens)

    def _num_finished(self, view: ClusterView) -> int:
        """Return the number of finished trajectories in the groups most likely to form the next batch.

        Those are the groups that would be too stale for any later step, then the groups nearest to
        completion.
        """
        oldest = view.trainer.version - self._max_staleness
        ranked = [
            (0 <= each.version_min <= oldest, each.num_finished + each.num_dropped, count)
            for each, count in view.group_counts.items()
        ]
        total, num_open = 0, self._groups_per_step
        for _, num_ended, count in sorted(ranked, reverse=True):
            taken = min(count, num_open)
            total, num_open = total + taken * num_ended, num_open - taken
        return total

    def _update_progress_curve(self, num_tokens: int) -> None:
        """Update the estimates of a batch's remaining time and tokens, using the batch just trained on.

        There is one estimate for each possible number of finished trajectories. Only the numbers that this
        batch passed through are updated.
        """
        times_s, counts, tokens = [np.array(column) for column in zip(*self._progress, strict=True)]
        counts = np.maximum.accumulate(counts)
        passed = np.arange(int(counts[0]) + 1, int(counts[-1]))
        at, end_s = np.searchsorted(counts, passed), times_s[np.searchsorted(counts, counts[-1])]
        for means, seen in (
            (self._remaining_s, end_s - times_s[at]),
            (self._remaining_tokens, np.maximum(num_tokens - tokens[at], 0)),
        ):
            known = means[passed]
            means[passed] = np.where(np.isnan(known), seen, known + _NEWEST_WEIGHT * (seen - known))


def _train_gpus(view: ClusterView) -> int:
    return sum([replica.tp for replica in shared_replicas(view)])


def _dp_size(view: ClusterView) -> int:
    return view.trainer.layout[3] if view.trainer.layout else 1


def _blocks(replicas: Sequence[ReplicaView], view: ClusterView) -> list[list[ReplicaView]]:
    """Partition the replicas into the smallest sets that free whole data-parallel ranks when asleep."""
    ranks_of = dp_ranks_of(view)
    blocks = sleeping_together({each.replica_id: ranks_of[each.replica_id] for each in replicas})
    return [[view.replicas[replica_id] for replica_id in block] for block in blocks]


def _load(block: Sequence[ReplicaView]) -> float:
    return sum([each.num_resident for each in block]) / float(sum([each.tp for each in block]))


def _has_capacity(left: Sequence[ReplicaView], ready: Sequence[ReplicaView], view: ClusterView) -> bool:
    """Return whether the replicas that would stay awake (`left`) have capacity for all active trajectories.

    The KV usage that the engines report is checked too, because only it includes the tokens of turns in
    flight.
    """
    room = _MAX_KV_FRACTION * sum([each.kv_capacity_tokens for each in left])
    polled = sum([each.sampled.kv_used_fraction * each.kv_capacity_tokens for each in ready if each.sampled])
    if polled > room or view.count(Place.GENERATING) > sum([each.max_num_seqs for each in left]):
        return False
    contexts = [each.prompt_tokens for each in view.trajectories.values() if each.place in _ACTIVE]
    return sum([ready[0].kv_tokens(each) for each in contexts]) <= room
