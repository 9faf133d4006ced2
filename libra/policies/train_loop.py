"""`async_grpo`: when the trainer steps, publishes, and replicas refresh their weights.

A step takes `batch_size // n_samples` complete groups, those with the oldest tokens first. Before it starts the
policy makes sure that nothing still under way would thereby exceed `max_head_offpolicyness`:

    wait           the step waits until those have finished for whom the steps to come would be too late (nothing
                   is lost; with a bound of 0 this is synchronous training);
    drop           the step starts; groups that are then too old are given up, in flight or not;
    drop_finished  as in verl, such a group goes on, and is replaced when the trainer finds it complete.

Where `max_batches_ahead` differs from that limit, groups of equal age are taken in the order of their prompts, as in
AReaL, and otherwise as they became complete.

A group is as old as its oldest token. Those under way may yet go on at the replica whose weights lag most, when they
lose theirs or a router moves them, so `wait` reckons with that. Where replicas come up with weights older than those
that admission counted on, it has nobody left to wait for in the end and gives up what no step can take.

A group in which fewer than `min_group_size` trajectories finished has no advantage to learn from and is given
up. When the source is exhausted and nothing is under way, what is left makes a last, shorter step. With
`dynamic_sampling`, groups whose rewards are all equal are dropped too (`libra.policies.dynamic_sampling`).

After every `sync_interval`-th step the weights are published and loaded by the replicas: all at once
(`parallel`) or one after another (`serial`). With `partial_rollout` turns in flight go on under the new
weights; without it loading waits until no trajectory is under way, so that none mixes versions. A publication or load
that fails is tried again after `sync_retry_s`.

A colocated trainer puts the replicas to sleep once it has a batch, and wakes them when it has none left. Without
`partial_rollout` it first waits until no trajectory is in flight, unless dedicated replicas can finish them.

With `stream_training` an idle trainer accumulates the gradients of complete groups (`libra.policies.streaming`). A
colocated one takes its GPUs back for that as the tail drains (`libra.policies.take_back`), and keeps them until the
step is published. It takes the last replica once only rewards are outstanding (`libra.policies._tail`).
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import chain
from typing import Any, Literal, cast, get_args

import numpy as np

from libra.core import events as ev
from libra.core._asynchrony import batches_ahead
from libra.core.actions import (
    AbortTurn,
    AccumulateGradients,
    Action,
    DropTrajectory,
    LoadWeights,
    PublishWeights,
    SetTimer,
    SleepReplica,
    StartTrainStep,
    WakeReplica,
)
from libra.core.ids import DropReason, FailureKind, GroupId, Place, ReplicaId, ReplicaStatus, TrajectoryId
from libra.core.views import ClusterView, GroupView
from libra.policies._answers import WrongAnswer
from libra.policies._tail import Tail
from libra.policies.colocation import (
    Spreading,
    free_dp_ranks,
    shared_in,
    sleep_replicas,
    trainer_may_step,
    wake_replicas,
)
from libra.policies.dynamic_sampling import DynamicSampling
from libra.policies.streaming import accumulate, first_groups, trajectory_tokens, waiting_groups
from libra.policies.take_back import TakeBack

_RETRY_SYNC = "retry-sync"
_TOO_OLD = "too old to train on"
_OVER = (Place.FINISHED, Place.TRAINING)


@dataclass(frozen=True, slots=True)
class TrainLoopConfig:
    """Config of `async_grpo`."""

    kind: Literal["async_grpo"] = "async_grpo"
    on_stale: Literal["wait", "drop", "drop_finished"] = "wait"
    """Whether a step waits for groups that it would make too stale, aborts and drops them, or drops them only once
    they have finished."""
    min_group_size: int = 2
    """Drop a group that ends with fewer finished trajectories than this."""
    sync_retry_s: float = 5.0
    """Pause before a failed weight sync is tried again."""
    training: bool = True
    batch_size: int = 32
    n_samples: int = 4
    total_steps: int = 100
    sync_interval: int = 1
    max_head_offpolicyness: int = 4
    partial_rollout: bool = True
    rollout_weight_reload_strategy: Literal["parallel", "serial"] = "parallel"
    dynamic_sampling: bool = False
    """Drop groups whose rewards are all equal and start others in their place, as DAPO does."""
    max_filtered_groups: int | None = None
    """Stop the run when dynamic sampling drops this many groups in a row; null means ten batches, and at least
    200."""
    stream_training: bool = False
    streaming_rule: Literal["large_parts", "small_parts"] = field(default="large_parts", kw_only=True)
    max_batches_ahead: float | None = field(default=None, kw_only=True)

    def __post_init__(self) -> None:
        if self.min_group_size < 1:
            raise ValueError(f"min_group_size must be at least 1, got {self.min_group_size}")
        if self.sync_retry_s <= 0:
            raise ValueError(f"sync_retry_s must be positive, got {self.sync_retry_s}")
        if self.max_filtered_groups is not None and self.max_filtered_groups < 1:
            raise ValueError(
                f"max_filtered_groups must be at least 1, or null, got {self.max_filtered_groups}"
            )
        if self.max_filtered_groups is not None and not self.dynamic_sampling:
            raise ValueError(
                "max_filtered_groups has no effect without dynamic_sampling; set that to true, or remove it"
            )
        if self.dynamic_sampling and self.n_samples < 2:
            raise ValueError(
                f"dynamic_sampling would drop every group, because n_samples is {self.n_samples}; set it to 2 or more"
            )


class TrainLoop:
    """Starts train steps and weight syncs. A subclass may override any of its public methods."""

    ignores: frozenset[type] = frozenset({ev.TurnFinished, ev.TrajectoryArrived, ev.TrajectoryStarted})

    def __init__(self, config: TrainLoopConfig, rng: np.random.Generator) -> None:
        if not config.training:
            self.ignores = frozenset(get_args(ev.Event))  # there is nothing to drive
        self._config = config
        self._groups_per_step = max(1, config.batch_size // config.n_samples)
        self._min_group_size = min(config.min_group_size, config.n_samples)
        self._has_two_limits = batches_ahead(config) != config.max_head_offpolicyness
        self._doomed: set[TrajectoryId] = set()
        self._failed_loads: set[ReplicaId] = set()  # not tried again before the timer
        self._failed_publication = False
        limit = config.max_filtered_groups or max(200, 10 * self._groups_per_step)
        self._sampling = DynamicSampling(limit) if config.dynamic_sampling else None
        self._take_back: TakeBack | None = None
        self._tail: Tail | None = None
        self._hears_turns_for_tail = False
        if config.stream_training:
            # A subclass may bring a config class of its own, which lacks the field.
            has_large_parts = getattr(config, "streaming_rule", "large_parts") == "large_parts"
            ahead = batches_ahead(config)
            bound = config.max_head_offpolicyness if ahead else 0
            self._take_back = TakeBack(
                self._groups_per_step, config.n_samples, bound, self.batch_wait_s, guesses=has_large_parts
            )
            if has_large_parts and config.training:
                self._tail = Tail(self._groups_per_step, ahead)
                self._hears_turns_for_tail = ev.TurnFinished in self.ignores
                self.ignores = frozenset(self.ignores) - {ev.TurnFinished}
        self._spreading = Spreading()
        self._has_taken = False  # replicas sleep for the next step's gradients, not since the last step

    def on_event(self, now: float, event: ev.Event, view: ClusterView) -> Iterable[Action]:
        """Drive steps, publications and loads; drop what has become too old."""
        if not self._config.training:
            return ()
        if self._tail is not None and view.trainer.colocated:
            self._tail.note(event)
        if self._hears_turns_for_tail and isinstance(event, ev.TurnFinished):
            return self._advance(view) if self._awaits_only_rewards(view) else ()
        if self._take_back is not None and view.trainer.colocated:
            self._take_back.note(now, event, view)
        match event:
            case ev.ToolReturned() | ev.TurnFailed():
                if self._doomed or isinstance(event, ev.TurnFailed):
                    return self._after_turn(event.trajectory_id, view)
                return ()
            case ev.TrajectoryFinished() | ev.TrajectoryScored():
                return self._after_finish(event, view)
            case ev.TrainStepFinished():
                return self._after_step(view)
            case ev.ActionFailed() if event.kind is not FailureKind.REPLICA_LOST:
                return self._after_failure(now, view)
            case ev.TimerFired() if event.key == _RETRY_SYNC:
                self._failed_loads.clear()
                self._failed_publication = False
                return self._advance(view)
            case ev.ReplicaReady() if view.trainer.dedicated_replicas and isinstance(
                view.closed, WakeReplica
            ):
                return chain(self._advance(view), self._spreading.after_wake(view))
            case _:
                return self._advance(view)

    def _after_turn(self, trajectory_id: TrajectoryId, view: ClusterView) -> Iterator[Action]:
        """A doomed trajectory can be dropped now; one that was dropped may have completed its group."""
        if trajectory_id in self._doomed:
            self._doomed.discard(trajectory_id)
            trajectory = view.trajectories.get(trajectory_id)
            if trajectory is not None and trajectory.place is not Place.GENERATING:
                yield DropTrajectory(trajectory_id, DropReason.STALE, _TOO_OLD)
        if view.trainer.dedicated_replicas:
            yield from self._spreading.after_turn(trajectory_id, view)
        lends = self._take_back is not None and view.trainer.colocated and self._config.partial_rollout
        if (
            not lends or trajectory_id not in view.trajectories
        ):  # a replica that sleeps aborts many turns at once
            yield from self._advance(view)

    def _after_finish(
        self, event: ev.TrajectoryFinished | ev.TrajectoryScored, view: ClusterView
    ) -> Iterator[Action]:
        if event.trajectory_id in self._doomed:
            self._doomed.discard(event.trajectory_id)
            if event.trajectory_id in view.trajectories:  # Recovery has dropped it if its environment failed.
                yield DropTrajectory(event.trajectory_id, DropReason.STALE, _TOO_OLD)
        if self._sampling is not None:
            self._sampling.note(event, view)
        trajectory = view.trajectories.get(event.trajectory_id)
        lent = self._take_back is not None and view.trainer.colocated and self._take_back.may_take(view)
        if (
            lent
            or trajectory is None
            or trajectory.group_id in view.complete_groups
            or self._awaits_silence(view)
        ):
            yield from self._advance(view)

    def _awaits_silence(self, view: ClusterView) -> bool:
        waits = not self._config.partial_rollout and view.serving_version < view.trainer.published_version
        return waits and view.num_active == 0

    def _after_step(self, view: ClusterView) -> Iterator[Action]:
        if self._config.on_stale == "drop":
            yield from self._drop_stale(view)
        yield from self._advance(view)

    def _after_failure(self, now: float, view: ClusterView) -> Iterator[Action]:
        """A sync that failed would most likely fail again at once; a replica that was lost comes back up to date."""
        match view.closed:
            case LoadWeights(replica_id=replica_id):
                waits = bool(self._failed_loads) or self._failed_publication
                self._failed_loads.add(replica_id)
            case PublishWeights():
                waits = bool(self._failed_loads) or self._failed_publication
                self._failed_publication = True
            case _:
                waits = True
        if not waits:
            yield SetTimer(_RETRY_SYNC, now + self._config.sync_retry_s, "a sync failed")
        yield from self._advance(view)

    def _advance(self, view: ClusterView) -> Iterator[Action]:
        yield from self._publication(view)
        trainer = view.trainer
        if not (trainer.dedicated_replicas and self._awaits_wake(view)):
            yield from self.load_weights(view)
        if self._keeps_stale_groups(view):
            return
        yield from self._drop_useless(view)
        if self._sampling is not None and trainer.version + trainer.stepping < self._config.total_steps:
            yield from self._sampling.filter(view)
        busy = trainer.stepping or trainer.accumulating or trainer.publishing or self._failed_publication
        if busy or trainer.version >= self._config.total_steps:
            return
        batch = self.choose_batch(view)
        if batch and not _holds_groups(batch):
            expected = "it must return a list of view.complete_groups.values(), which may be empty"
            raise WrongAnswer.of(self.choose_batch, batch, expected)
        if not batch:
            if self._config.stream_training:
                yield from self._stream(view)
            elif trainer.colocated:
                yield from self._lend(view)
        elif not trainer_may_step(view):
            resumable = self._config.partial_rollout or trainer.dedicated_replicas
            if resumable or not self._has_partial_trajectories(view):
                yield from sleep_replicas(view)
        else:
            if trainer.dedicated_replicas:
                yield from self.load_weights(view)
            yield self._step(batch, view)

    def _keeps_stale_groups(self, view: ClusterView) -> bool:
        """Whether complete groups that are too old stay for now, so that their replacements get the next weights."""
        if self._config.on_stale != "drop_finished":
            return False
        trainer = view.trainer
        if not (
            trainer.stepping or trainer.publishing or any(each.loading for each in view.replicas.values())
        ):
            return False
        limit = self._oldest_allowed(view)
        return any(0 <= group.version_min < limit for group in view.complete_groups.values())

    def _step(self, batch: list[GroupView], view: ClusterView) -> StartTrainStep:
        held = view.trainer.accumulated
        self._has_taken = False
        return StartTrainStep(
            tuple(group.group_id for group in batch),
            sum(group.num_finished for group in batch),
            sum(group.num_tokens for group in batch),
            f"step {view.trainer.version + 1}",
            trajectory_tokens(group for group in batch if group.group_id not in held) if held else (),
        )

    def _stream(self, view: ClusterView) -> Iterator[Action]:
        """Accumulate what is complete, except before a resize, which would discard the gradients."""
        if view.trainer.colocated and (
            shared_in(view, ReplicaStatus.STARTING) or shared_in(view, ReplicaStatus.STOPPING)
        ):
            return
        bound = self._config.max_head_offpolicyness if self._config.on_stale == "wait" else None
        waiting = [] if view.trainer.resizing else waiting_groups(view, self._groups_per_step, bound)
        if self._take_back is None or not view.trainer.colocated:
            if waiting:
                yield accumulate(waiting, view)
            return
        if self._awaits_only_rewards(view):
            yield from self._stream_on_all(waiting, view)
            return
        if not view.trainer.accumulated and not (self._has_taken and waiting and _is_serving(view)):
            self._has_taken = False
            if shared_in(view, ReplicaStatus.ASLEEP):
                yield from self._lend(view)
                return
        taken = self._take_back.replicas_to_take(waiting, view) if waiting else []
        for replica in taken:
            self._has_taken = True
            yield SleepReplica(replica.replica_id, f"gradients of step {view.trainer.version + 1}")
        if waiting and trainer_may_step(view):
            yield accumulate(waiting, view)
        elif waiting and not taken and (ranks := free_dp_ranks(view)):
            if self._tail is None:
                tokens = self._take_back.chunk_tokens(len(ranks), view)
            elif self._tail.repays_overhead(waiting, view) or not _is_serving(view):
                tokens = self._tail.part_tokens(waiting, len(ranks), view)
            else:
                return
            yield accumulate(first_groups(waiting, len(ranks), tokens), view, ranks)
        elif view.trainer.accumulated and not _is_serving(view):
            self._has_taken = False
            yield AccumulateGradients((), (), "no replica is left to complete the batch")

    def _awaits_only_rewards(self, view: ClusterView) -> bool:
        # Dynamic sampling may yet drop a group, and its replacement would cost all accumulated gradients.
        if self._tail is None or self._sampling is not None or not view.trainer.colocated:
            return False
        return self._tail.awaits_only_rewards(view)

    def _stream_on_all(self, waiting: list[GroupView], view: ClusterView) -> Iterator[Action]:
        if not trainer_may_step(view):
            self._has_taken = True
            yield from sleep_replicas(view)
        elif self._tail is not None and self._tail.repays_overhead(waiting, view):
            yield accumulate(waiting, view)

    def _lend(self, view: ClusterView) -> Iterator[Action]:
        """Give an idle trainer's GPUs to rollout, unless a trajectory could mix versions there."""
        if not view.trainer.dedicated_replicas or not self._would_mix_versions(view):
            yield from wake_replicas(view)

    def _would_mix_versions(self, view: ClusterView) -> bool:
        behind = view.serving_version < view.trainer.published_version
        return not self._config.partial_rollout and behind and view.num_active > 0

    def _awaits_wake(self, view: ClusterView) -> bool:
        """Loads admit the next batch, which must not crowd the dedicated replicas just before the others are up."""
        waking = (ReplicaStatus.ASLEEP, ReplicaStatus.STARTING)
        return not view.trainer.blocks_replicas and any(shared_in(view, status) for status in waking)

    def _has_partial_trajectories(self, view: ClusterView) -> bool:
        """Whether an unfinished trajectory has tokens, or is generating its first."""
        return any(each.version_min >= 0 and each.place not in _OVER for each in view.trajectories.values())

    def _publication(self, view: ClusterView) -> Iterator[Action]:
        """Due after every `sync_interval`-th step but the last. One that fails stays due: no step comes before it."""
        trainer = view.trainer
        if trainer.stepping or trainer.publishing or trainer.version % self._config.sync_interval:
            return
        if self._failed_publication:
            return
        if trainer.published_version < trainer.version < self._config.total_steps:
            yield PublishWeights(trainer.version, f"after step {trainer.version}")

    def choose_batch(self, view: ClusterView) -> list[GroupView]:
        """The groups of the next step, or none if it has to wait."""
        complete = view.complete_groups
        if len(complete) < self._groups_per_step:
            over = view.source_exhausted and not view.backlog and not view.num_active and not view.fetching
            over = over and not any(group.num_unscored for group in view.groups.values())
            return list(complete.values()) if over else []
        held = set(view.trainer.accumulated)
        waits = self._config.on_stale == "wait" and len(held) < self._groups_per_step
        if waits and self._awaits_old(view):
            return []
        groups = [complete[key] for key in sorted(complete)] if self._has_two_limits else complete.values()
        oldest_first = sorted(groups, key=lambda group: (group.group_id not in held, group.version_min))
        batch = oldest_first[: self._groups_per_step]
        if waits and not self._rest_stays_fresh(batch, view):
            return []
        return batch

    def batch_wait_s(self, view: ClusterView) -> float | None:
        """The expected time until the next batch is complete, by which a streaming trainer takes shared GPUs back.

        None leaves the estimate to the course of earlier steps.
        """
        return None

    def _awaits_old(self, view: ClusterView) -> bool:
        """Whether a group under way would be too old after the next step: the usual reason to wait, found at once."""
        limit = self._oldest_allowed(view) + 1
        complete = view.complete_groups
        return any(
            0 <= group.version_min < limit and group_id not in complete
            for group_id, group in view.groups.items()  # oldest first
        )

    def _rest_stays_fresh(self, batch: list[GroupView], view: ClusterView) -> bool:
        """Whether all groups that have begun could still be consumed in time, oldest first, after a step on `batch`.

        Looking at the next step only is not enough: younger groups may overtake until more old ones are left than
        the steps before their limit can take, and then no step is allowed any more. True also if nobody is under
        way: waiting helps nobody then.
        """
        taken = {group.group_id for group in batch}
        complete, serving = view.complete_groups, view.serving_version
        versions: list[int] = []
        under_way = False
        for group_id, group in view.groups.items():
            if group_id in complete:
                if group_id not in taken:
                    versions.append(group.version_min)
            elif group.num_started:
                under_way = True
                versions.append(min(group.version_min, serving) if group.version_min >= 0 else serving)
        if not under_way:
            return True
        versions.sort()
        first = view.trainer.version + 1 - self._config.max_head_offpolicyness
        return all(first + k // self._groups_per_step <= oldest for k, oldest in enumerate(versions))

    def load_weights(self, view: ClusterView) -> Iterable[Action]:
        """The `LoadWeights` that are due now: by default, for every replica that is behind."""
        target = view.trainer.published_version
        if view.serving_version >= target or (not self._config.partial_rollout and view.num_active):
            return
        serial = self._config.rollout_weight_reload_strategy == "serial"
        if serial and any(replica.loading for replica in view.replicas.values()):
            return
        for replica in view.replicas_in(ReplicaStatus.READY):
            if replica.replica_id in self._failed_loads:
                continue
            if not replica.loading and replica.weight_version < target:
                yield LoadWeights(replica.replica_id, target, f"version {target}")
                if serial:
                    return

    def _drop_useless(self, view: ClusterView) -> Iterator[Action]:
        """Give up complete groups that no step may use: too short ones, and stale ones whatever `on_stale` says."""
        limit = self._oldest_allowed(view)
        useless = [
            group
            for group in view.complete_groups.values()
            if group.num_finished < self._min_group_size or 0 <= group.version_min < limit
        ]
        for group in useless:
            reason, why = DropReason.SHORT_GROUP, "too few siblings finished"
            if group.num_finished >= self._min_group_size:
                reason, why = DropReason.STALE, _TOO_OLD
            for member in list(group.members()):
                yield DropTrajectory(member.trajectory_id, reason, why)

    def _oldest_allowed(self, view: ClusterView) -> int:
        """Version of the oldest token that the next step may take (I5)."""
        return view.trainer.version - self._config.max_head_offpolicyness

    def _drop_stale(self, view: ClusterView) -> Iterator[Action]:
        """Give up groups that no coming step may use."""
        limit = self._oldest_allowed(view)
        stale: list[GroupId] = [
            group_id for group_id, group in view.groups.items() if 0 <= group.version_min < limit
        ]
        for group_id in stale:
            for member in list(view.groups[group_id].members()):
                if member.place is Place.GENERATING:
                    self._doomed.add(member.trajectory_id)
                    yield AbortTurn(member.trajectory_id, member.submit_id, _TOO_OLD)
                else:
                    yield DropTrajectory(member.trajectory_id, DropReason.STALE, _TOO_OLD)


def _is_serving(view: ClusterView) -> bool:
    """Whether a replica serves, or will again, without the GPUs that the trainer holds."""
    dedicated = view.trainer.dedicated_replicas
    return any(
        each.status is ReplicaStatus.READY or (each.wanted and each.replica_id in dedicated)
        for each in view.replicas.values()
    )


def _holds_groups(answer: Any) -> bool:
    """Whether an answer of `choose_batch` can be a batch. An iterator is not looked into, which would use it up."""
    if isinstance(answer, Iterator):
        return True
    return isinstance(answer, Iterable) and all(hasattr(each, "group_id") for each in cast(Any, answer))
