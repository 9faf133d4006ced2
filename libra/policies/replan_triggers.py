"""What asks for a new look at the split of the GPUs, and the history that the look is given.

After a train step, in this order, the first that holds:

    interval     `plan_interval` steps since the last look
    given up     a replica was given up for good: its GPUs are idle
    drift        the mean log length of groups completed since differs from that of the last look by more than
                 `runtime_drift_threshold` standard errors; the samples of a prompt are alike, so a group counts once
    imbalance    rollout or training takes `runtime_rollout_train_imbalance_threshold` times as long as the other: the
                 trainer waited that long for its batch, or so many batches lie ready
    rejected     groups were given up unused
    queue        turns wait in the engines, as a share of their places
    active       rollouts are under way, as a share of those allowed

All but the first two wait for `runtime_replan_cooldown_steps`, and each asks once until the next interval or change:
what stays as it was says nothing new, and hides nothing that comes after it. Memory: that of the history.
"""

from collections.abc import Iterator
from math import sqrt
from typing import Final

from libra.core import events as ev
from libra.core.views import ClusterView
from libra.planner.config import PlannerConfig
from libra.policies.length_history import History, LengthHistory

_LEAST_FOR_DRIFT: Final = 16
"""Groups since the last look, below which a mean of them says nothing."""


class _Mean:
    """Of logarithms: number, mean and sum of squared distances (Welford 1962)."""

    __slots__ = ("mean", "num", "squares")

    def __init__(self) -> None:
        self.num, self.mean, self.squares = 0, 0.0, 0.0

    def add(self, value: float) -> None:
        """Take in one more."""
        self.num += 1
        distance = value - self.mean
        self.mean += distance / self.num
        self.squares += distance * (value - self.mean)

    @property
    def variance_of_mean(self) -> float:
        """Squared standard error."""
        return self.squares / (self.num - 1) / self.num if self.num > 1 else 0.0


class Triggers:
    """See the module."""

    def __init__(self, config: PlannerConfig, max_concurrent_rollouts: int, batch_size: int) -> None:
        self._config = config
        self._max_concurrent_rollouts = max_concurrent_rollouts
        self.history = LengthHistory(config.max_history, config.plan_interval / 2, batch_size)
        # Log outputs of groups since the last look, and those that it had.
        self._since, self._before = _Mean(), _Mean()
        self._looked_at = -1  # train step
        self._asked: set[str] = set()  # since the last interval
        self._has_free_gpus = False  # since the last look
        self._discarded = 0
        self._batch_trajectories = 0
        self._step_s = self._train_s = self._last_s = 0.0

    def on_event(self, event: ev.Event, view: ClusterView) -> None:
        """Follow lengths and step times; to be called with every event."""
        counted = self.history.on_event(event, view)
        if isinstance(event, ev.TrainStepFinished):
            self._train_s = event.finished_s - event.started_s
            self._step_s = event.finished_s - self._last_s
            self._last_s = event.finished_s
            self._batch_trajectories = event.num_trajectories
            for mean in counted:
                self._since.add(mean)

    def knows_enough(self, step: int, view: ClusterView) -> bool:
        """Whether the warm-up is over, and enough trajectories are known."""
        config = self._config
        warm = step >= config.warmup_steps + view.first_version
        return warm and len(self.history) >= config.min_history_size

    def asks(self, step: int, view: ClusterView) -> str:
        """Why there should be a look after this train step; empty for no reason."""
        config = self._config
        if not self.knows_enough(step, view):
            return ""
        late = config.warmup_steps + view.first_version + config.plan_interval
        if self._looked_at < 0 and step < late and not self.history.is_settled:
            return ""  # a change costs, and the long ones are still to come
        if self._looked_at < 0 or step - self._looked_at >= config.plan_interval:
            self._asked.clear()
            return "interval"
        if not config.runtime_online_replanning:
            return ""
        if self._has_free_gpus:
            return "given up"
        if step - self._looked_at < config.runtime_replan_cooldown_steps:
            return ""
        reason = next((each for each in self._pressing(view) if each not in self._asked), "")
        if reason:
            self._asked.add(reason)
        return reason

    def _pressing(self, view: ClusterView) -> Iterator[str]:
        """All that asks now."""
        config = self._config
        if self._has_drifted():
            yield "drift"
        ratio = config.runtime_rollout_train_imbalance_threshold
        if self._step_s >= ratio * self._train_s > 0.0:
            yield "imbalance: rollout is slower"
        ready = sum(group.num_finished for group in view.complete_groups.values())
        if ready >= ratio * self._batch_trajectories > 0:
            yield "imbalance: training is slower"
        if view.num_groups_discarded - self._discarded >= config.runtime_rejected_rollout_delta_threshold:
            yield "rejected"
        if self.queue_pressure(view) >= config.runtime_queue_pressure_threshold:
            yield "queue"
        if self.active_pressure(view) >= config.runtime_active_rollout_pressure_threshold:
            yield "active"

    def queue_pressure(self, view: ClusterView) -> float:
        """Turns that wait in the engines, as a share of their places; 0 where nobody has polled them."""
        sampled = [r.sampled for r in view.replicas.values() if r.sampled is not None]
        places = sum(r.max_num_seqs for r in view.replicas.values() if r.sampled is not None)
        return sum(s.num_waiting for s in sampled) / places if places else 0.0

    def active_pressure(self, view: ClusterView) -> float:
        """Rollouts that are under way, as a share of those allowed."""
        return view.num_active / self._max_concurrent_rollouts

    def _has_drifted(self) -> bool:
        since, before = self._since, self._before
        if min(since.num, before.num) < _LEAST_FOR_DRIFT:
            return False
        error = sqrt(since.variance_of_mean + before.variance_of_mean)
        return abs(since.mean - before.mean) > self._config.runtime_drift_threshold * error

    def take_history(self, step: int, view: ClusterView) -> History:
        """What the look is given. From now on drift is measured against what has finished since the last one."""
        self._looked_at = step
        self._has_free_gpus = False
        self._discarded = view.num_groups_discarded
        if self._since.num:
            self._before, self._since = self._since, _Mean()
        return self.history.expected(view)

    def gpus_came_free(self) -> None:
        """A replica was given up for good."""
        self._has_free_gpus = True

    def changed(self) -> None:
        """Another plan is in force: whatever asked before may ask again."""
        self._asked.clear()
