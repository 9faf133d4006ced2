"""`tail_batching`: prompts that proved long are set aside and run together, in rounds of their own.

A batch is as slow as its longest trajectory. Where long prompts are scattered every batch has one; gathered, most
batches have none, and few are slow (RollPacker, arXiv 2509.21009). A round is the groups of one train step. A *short*
round starts no prompt known to be long: those stay in the backlog. When as many of them have come together as a step
takes, the next round is a *long* one and starts nothing else. A prompt is long when its trajectories that have
finished (siblings, earlier epochs, earlier runs) were on average above the quantile `tail_quantile` of all; one of
which none has finished is not known to be.

Both gates of `concurrency_and_staleness` hold, and groups that have begun are completed first. Rounds follow each
other in the order of admission, which is that of consumption, oldest first. A short round that has run out of
prompts waits for the source; where that has no more, or pushes, or two rounds of long prompts have come together, it
takes long ones. A long round that has run out is over. So nothing is put off for ever.

What RollPacker does besides, aborting a straggler and running its prompt again later, is in
`libra.methods.rollpacker`.

Memory: `MAX_PROMPTS` prompts of the length table.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, Literal

import numpy as np

from libra.core import events as ev
from libra.core.actions import Action
from libra.core.ids import GroupId, PromptId, Supply
from libra.core.views import ClusterView, TrajectoryView
from libra.policies.admission import Intake, check_intake, opens_no_gate
from libra.policies.causal.history import CompletedTrajectory
from libra.policies.causal.length import OnlineLengths

_MIN_FINISHED: Final = 16.0
"""Trajectories that must have finished before any prompt counts as long: a quantile of fewer is noise."""


@dataclass(frozen=True, slots=True)
class TailBatchingConfig:
    """Config of `tail_batching`."""

    kind: Literal["tail_batching"] = "tail_batching"
    tail_quantile: float = 0.8
    """Defer prompts whose mean length is above this quantile of all trajectories."""
    prefetch_trajectories: int = 64
    """Fetch more prompts when the backlog, without deferred prompts, has fewer trajectories than this."""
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
    """See the module."""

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
        self._limit = self._learned_limit()
        self._left = 0  # groups that the round under way may still begin
        self._is_long_round = False
        self.idle_because = (
            "no prompt was known to be long, which takes an earlier epoch or a trajectory history"
        )
        self._num_set_aside = 0  # trajectories, as of the last look at the backlog

    def on_event(self, now: float, event: ev.Event, view: ClusterView) -> Iterator[Action]:
        """Start what gates and round let through; fetch when the backlog is low."""
        if self._lengths.on_event(event, view) is not None:
            self._limit = self._learned_limit()
        if isinstance(event, ev.TurnFinished | ev.TrajectoryStarted) or opens_no_gate(event, view):
            return
        intake = self._intake
        if intake.room(view) > 0:
            new_groups = intake.groups_fresh(view)
            yield from intake.starts(view, self._ordered(view, new_groups), new_groups, "gates open")
        yield from intake.fetch(view, 0, min(self._num_set_aside, len(view.backlog)))

    def _learned_limit(self) -> float:
        """Mean tokens above which a prompt is long; 0 while too little has finished to say."""
        table = self._lengths.lengths.all
        return table.quantile(self._config.tail_quantile) if table.weight >= _MIN_FINISHED else 0.0

    def _is_long(self, prompt_id: PromptId) -> bool:
        tokens = self._lengths.lengths.of_prompt(prompt_id) if self._limit else None
        return tokens is not None and tokens > self._limit

    def _ordered(self, view: ClusterView, new_groups: int) -> Iterator[TrajectoryView]:
        """The backlog in the order in which it may start; rounds move on as groups are taken."""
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
        """Take the next group off its list; `None` where the round waits for more prompts."""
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
