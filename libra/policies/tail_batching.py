"""The `tail_batching` admission policy, after RollPacker (arXiv 2509.21009).

RollPacker also aborts stragglers and reruns their prompts later. That part is in `libra.methods.rollpacker`.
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
from libra.policies.prediction.history import CompletedTrajectory
from libra.policies.prediction.length import OnlineLengths

_MIN_FINISHED: Final = 16.0
"""The number of trajectories that must finish before any prompt counts as long. A quantile of fewer is too noisy."""


@dataclass(frozen=True, slots=True)
class TailBatchingConfig:
    """The settings of the `tail_batching` admission policy."""

    kind: Literal["tail_batching"] = "tail_batching"
    tail_quantile: float = 0.8
    """Defer prompts whose mean output length is above this quantile of all trajectory lengths."""
    prefetch_trajectories: int = 64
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
