"""Sandbox prewarming (`start_ahead`), which starts the environments of trajectories not yet admitted.

Trajectories are still admitted in the same order, and generate no token before admission. Only the
trajectories at the front of the backlog are prewarmed. An admission policy that admits in order therefore
uses all prewarmed environments before it starts another, which keeps the total within `max_environments`
(invariant I12).
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import islice
from math import inf
from typing import Final

from libra.core import events as ev
from libra.core.actions import Action, FetchPrompts, PrepareEnvironment
from libra.core.ids import GroupId, Supply
from libra.core.ranges import at_least
from libra.core.views import ClusterView
from libra.policies.admission import opens_no_gate

_REASON: Final = "ahead of its batch"


@dataclass(frozen=True, slots=True)
class StartAheadConfig:
    """Sandbox prewarming, which starts the environments of upcoming trajectories before they are admitted."""

    enabled: bool = False
    """Whether to prewarm environments. No token is sampled early."""
    max_environments: int | None = None
    """The maximum number of live environments, both in use and prewarmed. Null allows one prewarmed batch in
    addition to the trajectories in flight.
    """
    evaluation_environments: int = 0
    """The number of environments reserved for evaluation, out of `max_environments`. With 0, an evaluation
    may open `max_concurrent_rollouts` environments. A job that sets `max_environments` and evaluates between
    train steps must set this.
    """

    def __post_init__(self) -> None:
        if self.max_environments is not None and self.max_environments < 1:
            raise ValueError(f"max_environments must be at least 1, or null, not {self.max_environments}")
        at_least(self, 0, "evaluation_environments")

    def check_room(self, max_concurrent_rollouts: int) -> None:
        """Raise ValueError if prewarming is on and `max_environments` is too low for rollouts plus evaluation."""
        least = max_concurrent_rollouts + self.evaluation_environments
        if self.enabled and self.max_environments is not None and self.max_environments < least:
            kept = " and evaluation_environments" if self.evaluation_environments else ""
            raise ValueError(
                f"start_ahead.max_environments: {self.max_environments} is less than the {least} of "
                f"max_concurrent_rollouts{kept}; raise it, or lower max_concurrent_rollouts"
            )


@dataclass(frozen=True, slots=True)
class AheadLimits:
    """The limits on sandbox prewarming. They count the environments of rollouts, not those of evaluations.

    Attributes:
        max_live: The maximum number of environments, in use or prewarmed.
        max_waiting: The maximum number of prewarmed environments.
        total_steps: The run's number of train steps, or None without a trainer.
    """

    max_live: int
    max_waiting: int
    batch_size: int
    n_samples: int
    total_steps: int | None


class StartAhead:
    """A scheduling policy that prewarms the environments of the next trajectories, and fetches prompts for them."""

    ignores = frozenset({ev.TurnFinished, ev.TrajectoryStarted, ev.EnvironmentPrepared, ev.RunEnding})

    def __init__(self, limits: AheadLimits) -> None:
        self._limits = limits
        self._groups: list[GroupId] = []  # Prewarmed but not yet admitted, oldest first.
        self._num_started = 0  # The number of admitted groups when `_groups` was last pruned.

    def on_event(self, now: float, event: ev.Event, view: ClusterView) -> Iterable[Action]:
        """Prewarm more environments as finished, dropped and admitted trajectories free up capacity."""
        limits = self._limits
        room = min(limits.max_waiting, limits.max_live - view.num_active) - view.num_prepared
        if room <= 0 or view.failure or opens_no_gate(event, view):
            return ()
        return self._prepare(room, view)

    def _prepare(self, room: int, view: ClusterView) -> Iterator[Action]:
        groups = self._groups
        if view.num_groups_started != self._num_started or (groups and groups[0] not in view.groups):
            self._num_started = view.num_groups_started
            groups[:] = [each for each in groups if each in view.groups and not view.groups[each].num_started]
        needed = self._groups_needed(view) - len(groups)
        if needed < 0:  # More groups were admitted or prewarmed than the remaining steps need.
            return
        # Without this test, `islice` would iterate over all prewarmed trajectories even if none follows them.
        backlog = view.backlog.values() if len(view.backlog) > view.num_prepared else ()
        for trajectory in islice(backlog, view.num_prepared, view.num_prepared + room):
            group_id = trajectory.group_id
            if not (view.groups[group_id].num_started or (groups and groups[-1] == group_id)):
                if needed <= 0:
                    return
                needed -= 1
                groups.append(group_id)
            room -= 1
            yield PrepareEnvironment(trajectory.trajectory_id, _REASON)
        may_fetch = view.supply is Supply.PULL and not view.source_exhausted and not view.fetching
        if room > 0 and needed > 0 and may_fetch:
            wanted = min(room, needed * self._limits.n_samples, self._limits.batch_size)
            yield FetchPrompts(int(wanted), _REASON)

    def _groups_needed(self, view: ClusterView) -> float:
        """Return how many more groups must be admitted to fill all remaining train steps.

        An admitted group that was dropped must be replaced, so it adds one.
        """
        limits = self._limits
        if limits.total_steps is None:
            return inf
        total = (limits.total_steps - view.first_version) * (limits.batch_size // limits.n_samples)
        return total - (view.num_groups_started - view.num_groups_discarded)
