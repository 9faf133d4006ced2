"""The `kv_aware` admission policy, which keeps the contexts in flight within the replicas' KV caches.

When contexts outgrow a cache, they evict each other between turns, and every turn recomputes its whole
prompt. This policy totals each replica's contexts and pauses the newest trajectories when they no longer fit,
by withholding their next turn from the router. The oldest are paused last and resume first, so long trajectories
cannot starve. No group starts while the paused contexts alone would fill the caches.

The policy behaves like `concurrency_and_staleness` while everything fits, and for single-turn trajectories,
which the engine's own scheduler handles.
"""

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Annotated, Final, Literal

import numpy as np

from libra.core import events as ev
from libra.core.actions import Action
from libra.core.ids import Place, ReplicaId, ReplicaStatus, TrajectoryId
from libra.core.settings import MAY_CHANGE
from libra.core.views import ClusterView, TrajectoryView
from libra.policies.admission import Admission, AdmissionConfig
from libra.policies.base import Policy
from libra.policies.guard import ignored_by

_RESUME_BELOW: Final = 0.9
"""The fraction of the KV budget up to which paused trajectories resume. The remainder lets running ones grow."""
_AVERAGING_TURNS: Final = 2000
"""The approximate number of turns in the moving average of output length."""


@dataclass(frozen=True, slots=True)
class KvAwareConfig(AdmissionConfig):
    """The settings of the `kv_aware` admission policy."""

    kind: Literal["kv_aware"] = "kv_aware"  # pyright: ignore[reportIncompatibleVariableOverride]
    kv_budget_fraction: Annotated[float, MAY_CHANGE] = 1.0
    """The fraction of a replica's KV cache that its trajectories' contexts may fill. Values above 1
    overcommit the cache.
    """

    def __post_init__(self) -> None:
        AdmissionConfig.__post_init__(self)
        if not 0 < self.kv_budget_fraction <= 10:
            raise ValueError(
                f"kv_budget_fraction must lie in (0, 10], got {self.kv_budget_fraction}; write 0.8 for 80 %"
            )


@dataclass(slots=True)
class _Account:
    """The KV cache use in tokens of each running and each paused trajectory on one replica."""

    running: dict[TrajectoryId, int] = field(default_factory=dict[TrajectoryId, int])
    paused: dict[TrajectoryId, int] = field(default_factory=dict[TrajectoryId, int])
    tokens: int = 0
    paused_tokens: int = 0

    def pause(self, trajectory_id: TrajectoryId, tokens: int) -> None:
        self.paused[trajectory_id] = tokens
        self.paused_tokens += tokens

    def run(self, trajectory_id: TrajectoryId, tokens: int) -> None:
        self.running[trajectory_id] = tokens
        self.tokens += tokens

    def remove(self, trajectory_id: TrajectoryId) -> int:
        running, paused = self.running.pop(trajectory_id, 0), self.paused.pop(trajectory_id, 0)
        self.tokens -= running
        self.paused_tokens -= paused
        return running + paused


class KvBudget:
    """Tracks context tokens per replica, and pauses and resumes trajectories to fit each KV cache.

    Trajectories without a replica are counted under `NO_REPLICA`.
    """

    def __init__(self, fraction: float) -> None:
        self._fraction = fraction
        self.has_paused = False
        self._accounts: dict[ReplicaId, _Account] = {}
        self._homes: dict[TrajectoryId, ReplicaId] = {}
        self._output = 0.0
        self._num_turns = 0
        self.resumed: list[TrajectoryId] = []

    def is_paused(self, trajectory_id: TrajectoryId) -> bool:
        """Return whether the trajectory's next turn must wait for KV cache space."""
        home = self._homes.get(trajectory_id)
        return home is not None and trajectory_id in self._accounts[home].paused

    def learn(self, turn: ev.TurnFinished) -> None:
        """Update the estimate of the KV tokens that a turn adds to its context while it runs.

        The estimate is half the mean output of recent turns, because a turn's context grows gradually.
        """
        self._num_turns += 1
        self._output += (turn.output_tokens / 2 - self._output) / min(self._num_turns, _AVERAGING_TURNS)

    def count(self, trajectory: TrajectoryView, view: ClusterView) -> None:
        """Record a trajectory's context size and replica, and pause the newest ones if the cache overflows."""
        trajectory_id, home = trajectory.trajectory_id, trajectory.replica_id
        former = self._homes.get(trajectory_id, home)
        was_paused = self._remove(trajectory_id)
        account = self._accounts.get(home) or self._accounts.setdefault(home, _Account())
        self._homes[trajectory_id] = home
        tokens = trajectory.prompt_tokens + int(self._output)
        # All replicas serve one model, so any of them can size a trajectory that has none.
        if replica := view.replicas.get(home) or next(iter(view.replicas.values()), None):
            tokens = replica.kv_tokens(tokens)
        if was_paused:
            account.pause(trajectory_id, tokens)
        else:
            account.run(trajectory_id, tokens)
        budget = self._budget(home, view)
        while account.tokens > budget > 0 and len(account.running) > 1:
            newest = max(account.running)
            account.pause(newest, account.remove(newest))
            self.has_paused = True
        if account.paused:
            self._resume(home, view)
        if former != home:
            self._resume(former, view)

    def rebalance(self, view: ClusterView) -> None:
        """Bring the KV usage per replica up to date, and resume the oldest paused trajectories that fit.

        This forgets dropped trajectories, and recounts those that have lost or changed their replica.
        """
        if len(self._homes) <= view.num_active and not any(each.paused for each in self._accounts.values()):
            return
        for trajectory_id, home in list(self._homes.items()):
            trajectory = view.trajectories.get(trajectory_id)
            if trajectory is None or trajectory.place in (Place.FINISHED, Place.TRAINING):
                self._remove(trajectory_id)
                self.resumed.append(trajectory_id)
            elif trajectory.replica_id != home:
                self.count(trajectory, view)
        for home in list(self._accounts):
            self._resume(home, view)

    def finish(self, trajectory_id: TrajectoryId, view: ClusterView) -> None:
        """Release a finished trajectory's KV budget, and resume the oldest paused trajectories that fit."""
        if trajectory_id in self._homes:
            self._remove(trajectory_id)
            for home in self._accounts:  # Trajectories without a replica can use space on any replica.
                self._resume(home, view)
        self._forget_dropped(view)

    def must_wait(self, trajectory: TrajectoryView, view: ClusterView) -> bool:
        """Record a trajectory's context size after a tool call, and return whether its next turn must wait."""
        self.count(trajectory, view)
        if not self.is_paused(trajectory.trajectory_id):
            return False
        # Otherwise it could wait for a dropped trajectory, which produces no more events.
        self._forget_dropped(view)
        return self.is_paused(trajectory.trajectory_id)

    def is_overfull(self, view: ClusterView) -> bool:
        """Return whether the contexts of paused trajectories alone exceed the total KV budget."""
        paused = sum(account.paused_tokens for account in self._accounts.values())
        return paused > 0 and paused > self._total_budget(view)

    def _forget_dropped(self, view: ClusterView) -> None:
        if len(self._homes) > view.num_active:  # Some tracked trajectories have been dropped.
            self.rebalance(view)

    def _remove(self, trajectory_id: TrajectoryId) -> bool:
        """Stop tracking a trajectory, and return whether it was paused."""
        was_paused = self.is_paused(trajectory_id)
        if (home := self._homes.pop(trajectory_id, None)) is not None:
            self._accounts[home].remove(trajectory_id)
        return was_paused

    def _resume(self, home: ReplicaId, view: ClusterView) -> None:
        account = self._accounts.get(home)
        if account is None or not account.paused:
            return
        budget, used = self._budget(home, view), account.tokens
        if not budget:  # The router will choose another replica for these.
            budget, used = self._total_budget(view), sum(each.tokens for each in self._accounts.values())
        while account.paused and (not used or used < _RESUME_BELOW * budget):
            oldest = min(account.paused)
            tokens = account.paused[oldest]
            if used and used + tokens > _RESUME_BELOW * budget:
                return
            account.run(oldest, account.remove(oldest))
            used += tokens
            self.resumed.append(oldest)

    def _budget(self, home: ReplicaId, view: ClusterView) -> float:
        """Return a replica's KV budget in tokens: 0 if it is not serving, infinite if it reports no capacity."""
        replica = view.replicas.get(home)
        if replica is None or replica.status is not ReplicaStatus.READY:
            return 0.0
        return self._fraction * replica.kv_capacity_tokens if replica.kv_capacity_tokens > 0 else math.inf

    def _total_budget(self, view: ClusterView) -> float:
        return sum(self._budget(replica_id, view) for replica_id in view.replicas)


class HeldRouting:
    """A router wrapper that withholds a paused trajectory's tool result until the trajectory resumes."""

    def __init__(self, router: Policy, budget: KvBudget) -> None:
        self.wrapped_policy = router
        self._ignored = ignored_by(router)
        self._budget = budget
        self._held: dict[TrajectoryId, ev.ToolReturned] = {}

    def on_event(self, now: float, event: ev.Event, view: ClusterView) -> Iterable[Action]:
        """Forward an event to the router, except for the tool result of a paused trajectory.

        Withheld tool results are forwarded once their trajectories have resumed.
        """
        budget = self._budget
        if isinstance(event, ev.ToolReturned):
            trajectory = view.trajectories.get(event.trajectory_id)
            if trajectory is not None and not trajectory.migrating and budget.must_wait(trajectory, view):
                self._held[event.trajectory_id] = event
                return self._with_resumed(now, (), view)
        elif isinstance(event, ev.TurnFinished):
            budget.learn(event)
        if budget.resumed:
            return self._with_resumed(now, (event,), view)
        return () if type(event) in self._ignored else self.wrapped_policy.on_event(now, event, view)

    def _with_resumed(self, now: float, events: Sequence[ev.Event], view: ClusterView) -> Iterator[Action]:
        is_paused = self._budget.is_paused
        held = [self._held.pop(i) for i in self._budget.resumed if i in self._held and not is_paused(i)]
        self._budget.resumed.clear()
        for each in (*events, *held):
            if type(each) not in self._ignored:
                yield from self.wrapped_policy.on_event(now, each, view)


class KvAware(Admission):
    """Starts and pauses trajectories so that their contexts fit in the KV caches."""

    def __init__(self, config: KvAwareConfig, rng: np.random.Generator) -> None:
        super().__init__(config, rng)
        self._budget = KvBudget(config.kv_budget_fraction)

    @property
    def idle_because(self) -> str:
        """The warning to show if this admission policy never paused a trajectory, or "" if it did."""
        return (
            "" if self._budget.has_paused else "it paused no trajectory, which it can do only between turns"
        )

    def gate(self, router: Policy) -> Policy:
        """Wrap the router so that it does not submit the turns of paused trajectories."""
        return HeldRouting(router, self._budget)

    def on_event(self, now: float, event: ev.Event, view: ClusterView) -> Iterable[Action]:
        """Resume the paused trajectories that fit in the KV caches, then admit new ones."""
        match event:
            case ev.ToolReturned() if event.trajectory_id in view.trajectories:
                return ()
            case ev.TrajectoryFinished():
                self._budget.finish(event.trajectory_id, view)
            case ev.TrajectoryArrived():
                pass
            case _:
                self._budget.rebalance(view)
        return super().on_event(now, event, view)

    def _new_groups(self, view: ClusterView) -> int:
        return 0 if self._budget.is_overfull(view) else super()._new_groups(view)
