"""The `over_provision` admission policy, which avoids waiting for the stragglers of a batch."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from math import ceil
from typing import Final, Literal

import numpy as np

from libra.core import events as ev
from libra.core.actions import AbortTurn, Action, DropTrajectory, SetTimer
from libra.core.asynchrony import batches_ahead
from libra.core.ids import DropReason, GroupId, Place, TrajectoryId
from libra.core.views import ClusterView, GroupView
from libra.policies.admission import Intake, check_intake, opens_no_gate

_TIMER_KEY: Final = "over_provision:dropped"
_DROP_REASON: Final = "the step has its groups"


@dataclass(frozen=True, slots=True)
class OverProvisionConfig:
    """The settings of the `over_provision` admission policy."""

    kind: Literal["over_provision"] = "over_provision"
    over_provision_factor: float = 1.25
    """The number of groups to start for each group that a train step needs."""
    surplus: Literal["carry", "drop"] = "carry"
    """Whether to `carry` surplus groups over into later train steps or `drop` them."""
    prefetch_trajectories: int = 64
    """Fetch more prompts when fewer trajectories than this are waiting to start."""
    training: bool = True
    batch_size: int = 32
    n_samples: int = 4
    max_concurrent_rollouts: int = 64
    max_head_offpolicyness: int = 4
    partial_rollout: bool = True
    max_batches_ahead: float | None = field(default=None, kw_only=True)

    def __post_init__(self) -> None:
        check_intake(self)
        if not 1 <= self.over_provision_factor <= 1000:
            raise ValueError(f"over_provision_factor must lie in [1, 1000], got {self.over_provision_factor}")
        if self.training and self.surplus == "carry" and self.max_head_offpolicyness < 1:
            raise ValueError(
                "surplus: carry needs max_head_offpolicyness of at least 1, since what is carried over is a version "
                "behind; raise it, or use surplus: drop"
            )
        if self.training and self.surplus == "carry" and self.max_batches_ahead == 0:
            raise ValueError(
                "surplus: carry starts work ahead, but max_batches_ahead is 0; raise it, or use drop"
            )


class OverProvision:
    """Starts more groups than a train step needs, so that the step can use the first to complete.

    At most `over_provision_factor` x (batch_size / n_samples) started groups await training at any time. Once
    a step has its groups, the setting `surplus` decides what happens to the others:

    - `carry`: They continue, even across a weight sync, and new groups start beside them (partial rollout as
      in APRIL, arXiv 2509.18521). Their tokens are then one version older, which requires a staleness bound
      of at least 1. Admission still starts nothing that could not be trained on in time. With `on_stale:
      wait`, the trainer still waits for groups that would become too stale.
    - `drop`: They are aborted and dropped as whole groups (`DropReason.SURPLUS`), so no group is partly
      trained on. A group may start only if it would be fresh enough for the next step. Dropped prompts are
      lost to the run, and long ones are lost more often.

    The policy stores only the trajectories being aborted, and the dropped groups that are not yet gone.
    """

    ignores = frozenset({ev.TrajectoryStarted})
    admits_in_order = True

    def __init__(self, config: OverProvisionConfig, rng: np.random.Generator) -> None:
        self._config = config
        self._intake = Intake(config)
        self._limit = ceil(config.over_provision_factor * self._intake.groups_per_step)
        self._drops = config.training and config.surplus == "drop"
        self._most_lag = min(config.max_head_offpolicyness, batches_ahead(config))
        self._done_for = -1  # The version of the step whose surplus was already dropped.
        self._doomed: set[TrajectoryId] = set()  # To be dropped once their aborted turns end.
        self._dropped: set[GroupId] = set()  # Pruned to the groups still in the view, to bound memory.
        self._woken = False

    def on_event(self, now: float, event: ev.Event, view: ClusterView) -> Iterator[Action]:
        """Drop surplus groups, start the trajectories that the limits allow, and fetch prompts if needed."""
        # This policy aborts turns before dropping them, and sets an immediate timer. A new policy needs
        # neither: `DropTrajectory` aborts the turn, and `TrajectoriesDropped` wakes the trainer.
        has_dropped = False
        if self._drops:
            num_live = len(view.trajectories)
            yield from self._drop_doomed(event, view)
            yield from self._drop_surplus(view)
            if isinstance(event, ev.TimerFired | ev.ActionFailed):
                self._woken = self._woken and not self._is_own_timer(event, view)
            has_dropped = len(view.trajectories) < num_live
            if has_dropped and not view.trainer.stepping and not self._woken:
                self._woken = True
                yield SetTimer(_TIMER_KEY, now, "surplus was dropped")
        if not has_dropped and (isinstance(event, ev.TurnFinished) or opens_no_gate(event, view)):
            return
        if self._intake.room(view) > 0:
            yield from self._intake.starts(view, view.backlog.values(), self._new_groups(view), "gates open")
        yield from self._intake.fetch(view, 0)  # The view already reflects the starts above.

    def _new_groups(self, view: ClusterView) -> int:
        intake = self._intake
        if not self._config.training:
            return intake.groups_fresh(view)
        room = max(0, self._limit - intake.groups_unconsumed(view))
        if not self._drops:
            return min(room, intake.groups_fresh(view))
        if self._is_batch_waiting(view):
            return 0  # A group started now would either delay the step or be surplus immediately.
        trainer = view.trainer
        next_step_at = trainer.version + trainer.stepping
        return room if next_step_at - view.serving_version <= self._most_lag else 0

    def _is_batch_waiting(self, view: ClusterView) -> bool:
        """Return whether a full batch of complete groups is waiting for its train step to start."""
        return not view.trainer.stepping and len(view.complete_groups) >= self._intake.groups_per_step

    def _drop_surplus(self, view: ClusterView) -> Iterator[Action]:
        trainer = view.trainer
        waiting = self._is_batch_waiting(view)
        if not waiting and not trainer.stepping:
            self._done_for = -1
            return
        if self._done_for == trainer.version + 1 or (waiting and trainer.publishing):
            return
        self._done_for = trainer.version + 1
        self._dropped = {group_id for group_id in self._dropped if group_id in view.groups}
        surplus = [
            group
            for group in view.groups.values()
            if group.num_started and group.num_finished + group.num_dropped < group.size
        ]
        for group in surplus:
            yield from self._drop_group(group)

    def _drop_group(self, group: GroupView) -> Iterator[Action]:
        """Drop a surplus group, aborting the turns of the members that are generating.

        Finished members are dropped first, because a group with only finished members left would count as
        complete.
        """
        self._dropped.add(group.group_id)
        for member in sorted(group.members(), key=lambda member: member.place is not Place.FINISHED):
            if member.place is not Place.GENERATING:
                yield DropTrajectory(member.trajectory_id, DropReason.SURPLUS, _DROP_REASON)
            elif member.trajectory_id not in self._doomed:
                self._doomed.add(member.trajectory_id)
                yield AbortTurn(member.trajectory_id, member.submit_id, _DROP_REASON)

    def _drop_doomed(self, event: ev.Event, view: ClusterView) -> Iterator[Action]:
        """Drop the members of surplus groups that could not be dropped with the rest of their group.

        A member that was generating is dropped when its aborted turn ends. A member that the prompt source
        had not yet supplied is dropped on arrival.
        """
        match event:
            case ev.TurnFinished() | ev.TurnFailed() if event.trajectory_id in self._doomed:
                self._doomed.discard(event.trajectory_id)
            case ev.TrajectoryArrived() if event.group_id in self._dropped:
                pass
            case _:
                return
        if event.trajectory_id in view.trajectories:
            yield DropTrajectory(event.trajectory_id, DropReason.SURPLUS, _DROP_REASON)

    def _is_own_timer(self, event: ev.TimerFired | ev.ActionFailed, view: ClusterView) -> bool:
        if isinstance(event, ev.TimerFired):
            return event.key == _TIMER_KEY
        return isinstance(view.closed, SetTimer) and view.closed.key == _TIMER_KEY
