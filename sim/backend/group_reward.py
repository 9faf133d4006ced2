"""Simulates group rewards, which take a fixed time to compute once all of a group's trajectories have ended."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from math import nan

from libra.core import events as ev
from libra.core.actions import DropTrajectory
from libra.core.ids import GroupId, TrajectoryId
from libra.core.ports import Emit
from libra.core.step import Step
from libra.core.views import ClusterView
from sim.backend.slots import Ended, Queues
from sim.engine.clock import Clock, to_ticks


def score_group(clock: Clock, queues: Queues | None, duration_t: int, group_id: int, ended: Ended) -> None:
    """Simulate computing one group's reward, first waiting for a reward slot if `queues` is given."""
    if (own := queues and queues.of(group_id)) is None:
        clock.call_later(duration_t, partial(ended, 0.0))
    else:
        own.group_reward(duration_t, ended)


class GroupReward:
    """A filter between the environment and the controller that delays rewards until a whole group is scored.

    Args:
        record: The run's recorder, to which `on_step` forwards each event and its resulting actions. It
            receives every step, as it would without this filter.
    """

    send: Emit
    """The callback that delivers events. The driver sets it after construction, because its event loop needs
    `on_step` first.
    """

    def __init__(
        self,
        clock: Clock,
        view: ClusterView,
        duration_s: float,
        record: Callable[[Step], None],
        queues: Queues | None = None,
    ) -> None:
        self._queues = queues
        self._clock = clock
        self._view = view
        self._duration_t = to_ticks(duration_s)
        self._record = record
        self._rewards: dict[GroupId, dict[TrajectoryId, float]] = {}

    def emit(self, event: ev.Event) -> None:
        """Forward an environment event, withholding a finished trajectory's reward until its group is scored."""
        if isinstance(event, ev.TrajectoryFinished):
            group_id = self._view.trajectories[event.trajectory_id].group_id
            self._rewards.setdefault(group_id, {})[event.trajectory_id] = event.reward
            event = replace(event, reward=nan, awaits_reward=True)
        self.send(event)

    def on_step(self, step: Step) -> None:
        """Record a handled event and its actions, then start scoring groups whose trajectories have all ended."""
        self._record(step)
        has_drops = any(isinstance(action, DropTrajectory) for action in step.actions)
        if not (has_drops or isinstance(step.event, ev.TrajectoryFinished)):
            return
        for group_id in list(self._rewards):
            group = self._view.groups.get(group_id)
            if group is None or group.num_finished + group.num_dropped == group.size:
                rewards = self._rewards.pop(group_id)
                if any(each in self._view.trajectories for each in rewards):  # All may have been dropped.
                    score_group(
                        self._clock, self._queues, self._duration_t, group_id, partial(self._score, rewards)
                    )

    def _score(self, rewards: dict[TrajectoryId, float], waited_s: float) -> None:
        for trajectory_id, reward in rewards.items():
            if trajectory_id in self._view.trajectories:
                self.send(ev.TrajectoryScored(trajectory_id, reward, "", waited_s))
