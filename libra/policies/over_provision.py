"""Admission policies that oversample or reorder groups: `over_provision`, `tail_batching` and `verl_refill`.

`verl_refill` imitates verl's synchronous trainer under `filter_groups`. verl starts a batch, and then two more
groups for each group that it filters out, until it has kept a full batch. It then waits for the groups still
running.

This policy reproduces that timing without reading rewards. `batch_size` covers everything that verl generated
for a step. `kept_groups` groups start immediately, and each group that finishes lets an equal fraction of the
remaining groups start. A group counts against the concurrency limit until its last sample finishes.

`tail_batching` follows RollPacker (arXiv 2509.21009). RollPacker also aborts stragglers and reruns their prompts
later. That part is in `libra.methods.rollpacker`.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from math import ceil
from typing import Annotated, Final, Literal

import numpy as np

from libra.core import events as ev
from libra.core.actions import AbortTurn, Action, DropTrajectory, SetTimer
from libra.core.asynchrony import batches_ahead
from libra.core.ids import DropReason, GroupId, Place, PromptId, Supply, TrajectoryId
from libra.core.settings import MAY_CHANGE
from libra.core.views import ClusterView, GroupView, TrajectoryView
from libra.policies.admission import Admission, AdmissionConfig, Intake, check_intake, opens_no_gate
from libra.policies.prediction.history import CompletedTrajectory
from libra.policies.prediction.length import OnlineLengths

_TIMER_KEY: Final = "over_provision:dropped"
_DROP_REASON: Final = "the step has its groups"

_MIN_FINISHED: Final = 16.0
"""The number of trajectories that must finish before any prompt counts as long. A quantile of fewer is too noisy."""


@dataclass(frozen=True, slots=True)
class OverProvisionConfig:
    """The settings of the `over_provision` admission policy."""

    kind: Literal["over_provision"] = "over_provision"
    over_provision_factor: float = 1.25
    """The number of groups to start for each group that a train step needs."""
    surplus: Literal["carry", "drop"] = "carry"
    """Whether to `carry` surplus groups over into later train steps or `drop` them."""
    prefetch_trajectories: Annotated[int, MAY_CHANGE] = 64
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

    At most ceil(`over_provision_factor` x batch_size / n_samples) started groups await training at any time. Once
    a step has its groups, the setting `surplus` decides what happens to the others:

    - `carry`: They continue, even across a weight sync, and new groups start beside them (partial rollout as
      in APRIL, arXiv 2509.18521). Their tokens are then one version older, which requires a staleness bound
      of at least 1. Admission still starts nothing that could not be trained on in time. With `on_stale:
      wait`, the trainer still waits for groups that would become too stale.
    - `drop`: The unfinished ones are aborted and dropped as whole groups (`DropReason.SURPLUS`), so no group is
      partly trained on. A group may start only if it would be fresh enough for the next step. Dropped prompts are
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
            if isinstance(view.closed, SetTimer) and view.closed.key == _TIMER_KEY:
                self._woken = False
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


@dataclass(frozen=True, slots=True)
class VerlRefillConfig(AdmissionConfig):
    """The settings of the `verl_refill` admission policy."""

    kind: Literal["verl_refill"] = "verl_refill"  # pyright: ignore[reportIncompatibleVariableOverride]
    kept_groups: int | None = None
    """The number of groups per step that verl trains on, and starts immediately. Null means all of `batch_size`."""

    def __post_init__(self) -> None:
        check_intake(self)
        if self.kept_groups is not None and self.kept_groups < 1:
            raise ValueError(f"kept_groups must be at least 1, or null, not {self.kept_groups}")


class VerlRefill(Admission):
    """Starts a step's groups in waves, as verl does when it replaces filtered groups."""

    def __init__(self, config: VerlRefillConfig, rng: np.random.Generator) -> None:
        super().__init__(config, rng)
        self._kept_groups = config.kept_groups

    def _new_groups(self, view: ClusterView) -> int:
        config, fresh = self._config, super()._new_groups(view)
        generated, kept = self._intake.groups_per_step, self._kept_groups
        if kept is None or kept >= generated or not config.training:
            return fresh
        started, ended = self._intake.groups_unconsumed(view), len(view.complete_groups)
        # verl adds two groups per filtered group, so half of `generated - kept` were filtered. It added the
        # last ones once those and `kept` more had finished.
        last_end = kept + (generated - kept) / 2
        earned = kept + ceil(ended * (generated - kept) / last_end) - started
        places = max(1, config.max_concurrent_rollouts // config.n_samples) - (started - ended)
        return max(0, min(fresh, earned, places))


@dataclass(frozen=True, slots=True)
class TailBatchingConfig:
    """The settings of the `tail_batching` admission policy."""

    kind: Literal["tail_batching"] = "tail_batching"
    tail_quantile: float = 0.8
    """Defer prompts whose mean output length is above this quantile of all trajectory lengths."""
    prefetch_trajectories: Annotated[int, MAY_CHANGE] = 64
    """Fetch more prompts when fewer trajectories than this are waiting to start, not counting deferred prompts."""
    training: bool = True
    batch_size: int = 32
    n_samples: int = 4
    max_concurrent_rollouts: int = 64
    max_head_offpolicyness: int = 4
    partial_rollout: bool = True
    max_batches_ahead: float | None = field(default=None, kw_only=True)

    def __post_init__(self) -> None:
        check_intake(self)
        if not 0 < self.tail_quantile < 1:
            raise ValueError(f"tail_quantile must lie between 0 and 1, got {self.tail_quantile}")


class TailBatching:
    """Defers prompts with long rollouts, and runs them together in separate batches.

    A batch is as slow as its longest trajectory, so gathering the long prompts leaves most batches fast. A
    prompt is long if the mean length of its finished trajectories (siblings, earlier epochs, earlier runs)
    exceeds the `tail_quantile` of all lengths. A prompt with no finished trajectory counts as short.

    Batches normally start only short prompts. Once the deferred prompts would fill a batch, the next batch
    starts only long ones. Batches are admitted and trained on in the same order. The limits of
    `concurrency_and_staleness` apply, and started groups are completed first.

    No prompt is deferred forever. A short batch that runs out of prompts waits for more. It takes long
    prompts instead if no more can be fetched (the source is exhausted, or delivers prompts on its own
    schedule), or if two batches' worth are deferred. A long batch that runs out of prompts ends early.

    Lengths are stored for at most `MAX_PROMPTS` prompts.
    """

    def __init__(
        self,
        config: TailBatchingConfig,
        rng: np.random.Generator,
        *,
        evidence: Sequence[CompletedTrajectory] = (),
    ) -> None:
        self._config = config
        self._intake = Intake(config)
        self._lengths = OnlineLengths(evidence)
        self._limit = self._long_threshold()
        self._left = 0  # The number of groups that the current round may still start.
        self._is_long_round = False
        self.idle_because = (
            "no prompt was known to be long, which takes an earlier epoch or a trajectory history"
        )
        self._num_set_aside = 0  # Deferred trajectories, as of the last scan of the backlog.

    def on_event(self, now: float, event: ev.Event, view: ClusterView) -> Iterator[Action]:
        """Update the length estimates, start the trajectories that the limits allow, and fetch prompts if needed."""
        if self._lengths.on_event(event, view) is not None:
            self._limit = self._long_threshold()
        if isinstance(event, ev.TurnFinished | ev.TrajectoryStarted) or opens_no_gate(event, view):
            return
        intake = self._intake
        if intake.room(view) > 0:
            new_groups = intake.groups_fresh(view)
            yield from intake.starts(view, self._ordered(view, new_groups), new_groups, "gates open")
        yield from intake.fetch(view, 0, min(self._num_set_aside, len(view.backlog)))

    def _long_threshold(self) -> float:
        """Return the mean output tokens above which a prompt is long, or 0 if too few trajectories finished."""
        table = self._lengths.lengths.all
        return table.quantile(self._config.tail_quantile) if table.weight >= _MIN_FINISHED else 0.0

    def _is_long(self, prompt_id: PromptId) -> bool:
        tokens = self._lengths.lengths.of_prompt(prompt_id) if self._limit else None
        return tokens is not None and tokens > self._limit

    def _ordered(self, view: ClusterView, new_groups: int) -> Iterator[TrajectoryView]:
        """Yield the waiting members of partly started groups, and then up to `new_groups` new groups."""
        if not new_groups:
            yield from (known for known in view.backlog.values() if view.groups[known.group_id].num_started)
            return
        kinds: dict[bool, list[GroupId]] = {False: [], True: []}
        begun: list[TrajectoryView] = []
        waiting: dict[GroupId, list[TrajectoryView]] = {}
        for trajectory in view.backlog.values():
            group_id = trajectory.group_id
            if view.groups[group_id].num_started:
                begun.append(trajectory)
            elif group_id in waiting:
                waiting[group_id].append(trajectory)
            else:
                waiting[group_id] = [trajectory]
                kinds[self._is_long(trajectory.prompt_id)].append(group_id)
        self._num_set_aside = sum(len(waiting[group_id]) for group_id in kinds[True])
        if self._num_set_aside:
            self.idle_because = ""
        yield from begun
        for _ in range(new_groups):
            group_id = self._next_group(view, kinds[False], kinds[True])
            if group_id is None:
                return
            yield from waiting[group_id]

    def _next_group(self, view: ClusterView, short: list[GroupId], long: list[GroupId]) -> GroupId | None:
        """Pop the next group to start, or return None to wait for more prompts.

        Args:
            short, long: The waiting groups with short and with long predicted outputs.
        """
        size = self._intake.groups_per_step
        if self._left <= 0 or (self._is_long_round and not long):
            self._left = size
            self._is_long_round = len(long) >= size
        chosen = long if self._is_long_round else short
        if not chosen:
            may_come = view.supply is Supply.PULL and not view.source_exhausted
            if not long or (may_come and len(long) < 2 * size):
                return None
            chosen = long
        self._left -= 1
        return chosen.pop(0)
