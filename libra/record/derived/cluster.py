"""Builds the `replicas`, `plans` and `pools` tables, which track how a run's GPUs are used.

A GPU allocation plan takes effect when the trainer and replicas match it. Each GPU has one role:

- train: Owned by the trainer or, in a colocated run, by a sleeping replica.
- rollout: Owned by a ready replica.
- lent: Borrowed from a replica by the trainer.
- transition: Starting, drained, stopping, or waiting for a trainer resize.
- idle: Without an owner, or of a lost replica.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from math import nan
from typing import Any, Final, Literal, Protocol, TypeAlias, cast

from libra.core import actions as ac
from libra.core import events as ev
from libra.core.actions import SolvePlan
from libra.core.events import (
    LAYOUT,
    ActionFailed,
    PlanReady,
    ReplicaLost,
    ReplicaReady,
    ReplicaStopped,
    RunStarted,
    TrainerResized,
    TurnFailed,
    TurnFinished,
)
from libra.core.ids import NO_ACTION

Plan: TypeAlias = tuple[tuple[int, ...], tuple[int, ...]]
"""The trainer's parallel layout, and the TP size of each rollout replica, largest first."""

ROLLED_BACK: Final = "rolled back: "
"""The prefix of the `declined` column for a plan that failed while being applied."""
_PREDICTED: Final = ("step_s", "train_s", "rollout_s", "current_step_s", "lower_bound_s", "solve_s")
_UNKNOWN: Final = -1
_MODELLED: Final = {"modelled_train_gpus": _UNKNOWN, "modelled_rollout_tp": None, "modelled_plan_s": nan}
"""The default `modelled_*` column values, for a search that simulated no candidate plans."""


class PlanRows:
    """A builder for the `plans` table, which records each GPU allocation search and its outcome.

    The first row is the initial plan, if the backend reports it.
    """

    def __init__(self) -> None:
        self._rows: list[dict[str, Any]] = []
        # Each pending search's row, and the plan in effect when it was requested, including lent replicas.
        self._asked: dict[int, tuple[dict[str, Any], Plan]] = {}
        self._first: tuple[tuple[int, ...], list[int]] | None = None
        self._open: tuple[dict[str, Any], Plan] | None = None  # A plan that is found but not yet in effect.

    def begin(self, event: RunStarted) -> None:
        """Add the row of the initial GPU allocation, unless the cluster size is unknown."""
        if event.num_nodes:
            self._first = event.train_layout, []
            self._add("start", 0.0)

    def add_first(self, tp: int) -> None:
        """Record a rollout replica, of TP size `tp`, that existed when the run began."""
        if self._first is not None:
            self._first[1].append(tp)

    def ask(self, action_id: int, action: SolvePlan, now_s: float) -> None:
        """Add a row for a newly requested plan search."""
        row = self._add(action.reason, now_s)
        self._asked[action_id] = row, (action.train_layout, action.rollout_tp)

    def _add(self, reason: str, now_s: float) -> dict[str, Any]:
        row: dict[str, Any] = {"plan_id": len(self._rows), "reason": reason, "status": "dropped"}
        row |= {"asked_s": now_s, "ready_s": nan, "applied_s": nan} | dict.fromkeys(_PREDICTED, nan)
        self._rows.append(row | _columns(None) | _MODELLED | {"declined": None})
        return self._rows[-1]

    def failed(self, event: ActionFailed, now_s: float) -> None:
        """Mark a plan search as failed. Failures of other actions are ignored."""
        asked = self._asked.pop(event.closes, None)
        if asked is not None:
            asked[0].update({"ready_s": now_s, "status": event.kind.value, "declined": event.message})

    def found(self, event: PlanReady, now_s: float) -> None:
        """Record the GPU allocation that a search found, which supersedes any plan not yet in effect."""
        row, running = self._asked.pop(event.closes)
        plan = event.train_layout, event.rollout_tp
        row |= _columns(plan) | {"ready_s": now_s} | {name: getattr(event, name) for name in _PREDICTED}
        if event.modelled_layout:
            modelled = _columns((event.modelled_layout, event.modelled_rollout_tp))
            row |= {f"modelled_{name}": modelled[name] for name in ("train_gpus", "rollout_tp")}
            row["modelled_plan_s"] = event.modelled_plan_s
        if plan == running:
            row |= {"status": "kept", "applied_s": now_s}
            self._open = None
        else:
            self._open = row, plan

    def decline(self, reason: str) -> None:
        """Record why the newly found plan will not be applied."""
        if self._open is not None:
            self._open[0]["declined"] = reason
            self._open = None

    def roll_back(self, reason: str) -> None:
        """Mark the plan being applied as rolled back, after a failed replica start or trainer resize."""
        if self._open is not None and self._open[0]["declined"] is None:
            self._open[0]["declined"] = f"{ROLLED_BACK}{reason}"

    @property
    def waits(self) -> bool:
        """Whether a plan has been found but has not yet taken effect."""
        return self._open is not None

    def changed(self, current: Plan | None, now_s: float, *, just_found: bool) -> None:
        """Mark the pending GPU allocation plan as in effect if the cluster matches it.

        Args:
            current: The cluster's actual allocation, or None while replicas start or stop.
            just_found: Whether the plan has only just been found. A match then means that nothing had to
                change, so the status is `kept` instead of `applied`.
        """
        if self._open is not None and self._open[1] == current:
            row, _ = self._open
            row |= {"status": "kept" if just_found else "applied", "applied_s": now_s, "declined": None}
            self._open = None

    def rows(self) -> list[dict[str, Any]]:
        """Return all rows of the `plans` table, in request order."""
        if self._first is not None:
            layout, replicas = self._first
            found = _columns((layout, tuple(sorted(replicas, reverse=True))))
            self._rows[0] |= found | {"status": "applied", "ready_s": 0.0, "applied_s": 0.0}
        return self._rows


def _columns(plan: Plan | None) -> dict[str, Any]:
    """Return a plan's GPU counts and parallel sizes as table columns, marked unknown if `plan` is None."""
    if plan is None:
        sizes = dict.fromkeys(("train_gpus", "rollout_gpus", *(f"train_{name}" for name in LAYOUT)), _UNKNOWN)
        return {**sizes, "rollout_tp": None}
    layout, replicas = plan
    numbers = layout or (0,) * len(LAYOUT)
    tp, pp, cp, dp, *_ = numbers
    return {
        "train_gpus": tp * pp * cp * dp,
        "rollout_gpus": sum(replicas),
        **{f"train_{name}": number for name, number in zip(LAYOUT, numbers, strict=True)},
        "rollout_tp": ":".join(map(str, replicas)),
    }


Role: TypeAlias = Literal["train", "lent", "rollout", "transition", "idle"]
ROLES: Final[tuple[Role, ...]] = ("train", "lent", "rollout", "transition", "idle")


class PoolRows:
    """A builder for the `pools` table, which tracks the GPU count in each role (train, rollout, etc.).

    Memory use is a few numbers for each change of role.
    """

    def __init__(self) -> None:
        self._num_gpus = 0
        self._trains = 0  # The trainer's own GPUs.
        self._joins = 0  # The GPUs that a pending resize adds.
        self._lent: tuple[int, ...] = ()  # The replicas lent to the trainer.
        self._borrows: tuple[int, ...] = ()  # The replicas that will be lent after the resize.
        self._replicas: dict[int, tuple[Role, int]] = {}
        self._moves: list[tuple[float, Role, Role, int]] = []  # (time, old role, new role, GPU count)

    def begin(self, event: RunStarted) -> None:
        """Record the cluster size and the trainer's initial GPUs. If the size is unknown, nothing is tracked."""
        self._num_gpus = event.num_nodes * event.gpus_per_node
        self._trains = 0 if event.colocated else sum(event.node_gpus)
        self._move(0.0, "idle", "train", self._trains)

    def replica(self, replica_id: int, role: Role, tp: int, now_s: float) -> None:
        """Record that a replica's GPUs have `role`, such as "rollout" or "idle", from `now_s` on.

        `tp`, the GPU count, is ignored if the replica is already known.
        """
        had, tp = self._replicas.get(replica_id, ("idle", tp))
        self._replicas[replica_id] = role, tp
        self._move(now_s, had, role, tp)

    def has(self, replica_id: int) -> bool:
        """Return whether the replica currently holds its GPUs."""
        return self._replicas.get(replica_id, ("idle", 0))[0] != "idle"

    def serving(self) -> tuple[int, ...] | None:
        """Return the replicas' TP sizes, largest first, or None while any replica is starting or stopping.

        Replicas whose GPUs the trainer has borrowed are included.
        """
        found = [(role, tp) for role, tp in self._replicas.values() if role != "idle"]
        if any(role == "transition" for role, _ in found):
            return None
        return tuple(sorted([tp for _, tp in found], reverse=True))

    def begin_resize(
        self, had: tuple[int, ...], gets: tuple[int, ...], lent: tuple[int, ...], now_s: float
    ) -> None:
        """Mark the GPUs that the trainer will gain in a requested resize as switching roles.

        Args:
            had, gets: The trainer's GPU count on each node, before and after.
            lent: The ids of the rollout replicas whose GPUs the trainer borrows after the resize.
        """
        self._borrows = lent
        borrows = self._set_role([each for each in lent if each not in self._lent], "transition", now_s)
        self._joins = sum(max(0, new - old) for old, new in zip(had, gets, strict=True)) - borrows
        self._move(now_s, "idle", "transition", self._joins)

    def resized(self, event: TrainerResized, now_s: float) -> None:
        """Update the GPU roles after a completed trainer resize."""
        before, self._lent = self._lent, self._borrows
        self._set_role(before, "transition", event.started_s)
        self._set_role([each for each in before if each not in self._lent], "idle", now_s)
        num_own_gpus = sum(event.node_gpus) - self._set_role(self._lent, "lent", now_s)
        self._move(event.started_s, "train", "transition", self._trains)
        self._move(now_s, "transition", "idle", self._trains + self._joins - num_own_gpus)
        self._move(now_s, "transition", "train", num_own_gpus)
        self._trains, self._joins = num_own_gpus, 0

    def resize_failed(self, now_s: float) -> None:
        """Mark the GPUs reserved for a failed trainer resize as idle."""
        self._set_role([each for each in self._borrows if each not in self._lent], "idle", now_s)
        self._move(now_s, "transition", "idle", self._joins)
        self._joins = 0

    def _set_role(self, replica_ids: Collection[int], role: Role, now_s: float) -> int:
        """Assign the replicas' GPUs to `role` and return their total GPU count."""
        for replica_id in replica_ids:
            self.replica(replica_id, role, 0, now_s)
        return sum(self._replicas[replica_id][1] for replica_id in replica_ids)

    def _move(self, time_s: float, had: Role, gets: Role, num_gpus: int) -> None:
        if self._num_gpus and num_gpus and had != gets:
            self._moves.append((time_s, had, gets, num_gpus))

    def rows(self) -> list[dict[str, Any]]:
        """Return the GPU count per role at each time that the counts changed, in time order."""
        count: dict[Role, int] = dict.fromkeys(ROLES, 0)
        count["idle"] = self._num_gpus
        at: dict[float, dict[str, Any]] = {}
        for time_s, had, gets, num_gpus in sorted(self._moves, key=lambda move: move[0]):
            count[had] -= num_gpus
            count[gets] += num_gpus
            at[time_s] = {"t_s": time_s, **{f"{role}_gpus": count[role] for role in ROLES}}
        return list(at.values())


EVENTS: Final = (
    ev.ReplicaReady,
    ev.ReplicaDrained,
    ev.ReplicaStopped,
    ev.ReplicaLost,
    ev.TrainerResized,
    ev.PlanReady,
)
"""The event types that only `ClusterRows` handles. It also receives `RunStarted` and `ActionFailed`."""
ACTIONS: Final = (
    ac.StartReplica,
    ac.StopReplica,
    ac.ResizeTrainer,
    ac.SolvePlan,
    ac.DeclinePlan,
    ac.SleepReplica,
    ac.WakeReplica,
)


class ClusterRows:
    """A builder for the `replicas`, `plans` and `pools` tables, fed with events and actions."""

    def __init__(self) -> None:
        self.replicas = ReplicaTable()
        self.pools = PoolRows()
        self.plans = PlanRows()
        self._asked: dict[int, Any] = {}
        self._node_gpus: tuple[int, ...] = ()  # The trainer's GPU count on each node.
        self._layout: tuple[int, ...] = ()  # The trainer's layout without borrowed replicas.
        self._resize_s = 0.0

    def take_resize_s(self) -> float:
        """Return the seconds that the trainer has paused for layout changes since the last call."""
        taken, self._resize_s = self._resize_s, 0.0
        return taken

    def _plan(self) -> Plan | None:
        """Return the current GPU allocation, or None while replicas are starting or stopping.

        Replicas that the trainer has temporarily borrowed still count as rollout.
        """
        serving = self.pools.serving()
        return None if serving is None else (self._layout, serving)

    def on_event(self, event: Any, now_s: float) -> None:
        """Update the replica, plan and GPU tables for an event in `EVENTS`, `RunStarted` or `ActionFailed`."""
        pools, replicas = self.pools, self.replicas
        match event:
            case ev.RunStarted():
                self._layout, self._node_gpus = event.train_layout, event.node_gpus
                pools.begin(event)
                self.plans.begin(event)
                return
            case ev.ReplicaReady():
                replicas.ready(event, now_s)
                pools.replica(event.replica_id, "rollout", event.tp, now_s)
                if event.closes == NO_ACTION:
                    self.plans.add_first(event.tp)
            case ev.ReplicaDrained():
                pools.replica(event.replica_id, "transition", 0, now_s)
            case ev.ReplicaStopped() if isinstance(self._asked.get(event.closes), ac.SleepReplica):
                replicas.gone(event, now_s)
                pools.replica(event.replica_id, "train", 0, now_s)
            case ev.ReplicaStopped() | ev.ReplicaLost():
                replicas.gone(event, now_s)
                pools.replica(event.replica_id, "idle", 0, now_s)
            case ev.TrainerResized():
                self._node_gpus = event.node_gpus
                if not self._asked[event.closes].lent:
                    self._layout = event.train_layout
                self._resize_s += event.finished_s - event.started_s
                pools.resized(event, now_s)
            case ev.PlanReady():
                self.plans.found(event, now_s)
            case _:
                self._failed(cast(ev.ActionFailed, event), now_s)
        self._asked.pop(getattr(event, "closes", NO_ACTION), None)
        if self.plans.waits:
            self.plans.changed(self._plan(), now_s, just_found=isinstance(event, ev.PlanReady))

    def _failed(self, event: ev.ActionFailed, now_s: float) -> None:
        self.plans.failed(event, now_s)
        match self._asked.get(event.closes):
            case ac.StartReplica(replica_id=replica_id):
                self.pools.replica(replica_id, "idle", 0, now_s)
                self.plans.roll_back(event.message)
            case ac.StopReplica(replica_id=replica_id) if self.pools.has(replica_id):
                self.pools.replica(replica_id, "rollout", 0, now_s)
            case ac.ResizeTrainer():
                self.pools.resize_failed(now_s)
                self.plans.roll_back(event.message)
            case _:
                pass

    def on_action(self, action_id: int, action: Any, now_s: float) -> None:
        """Update the replica, plan and GPU tables for an action in `ACTIONS`."""
        if isinstance(action, ac.DeclinePlan):
            self.plans.decline(action.reason)
            return
        self._asked[action_id] = action
        match action:
            case ac.StartReplica():
                self.pools.replica(action.replica_id, "transition", action.tp, now_s)
            case ac.SleepReplica() | ac.WakeReplica():
                self.pools.replica(action.replica_id, "transition", 0, now_s)
            case ac.StopReplica():
                if self.pools.has(action.replica_id):
                    self.pools.replica(action.replica_id, "transition", 0, now_s)
                else:
                    self.replicas.abandoned(action.replica_id, now_s)
            case ac.ResizeTrainer():
                self.pools.begin_resize(self._node_gpus, action.node_gpus, action.lent, now_s)
            case _:
                self.plans.ask(action_id, action, now_s)


@dataclass(frozen=True, slots=True)
class ReplicaUsage:
    """A replica's time usage in seconds, as reported by its inference engine.

    Attributes:
        up_s: The uptime, or NaN to derive it from events. Events overestimate it, because they report a lost
            replica only once the loss is detected.
        prefill_s: The part of `busy_s` that prefills added, or NaN if unknown.
    """

    busy_s: float
    paused_s: float
    num_steps: int = 0
    up_s: float = nan
    prefill_s: float = nan


class ReplicaStats:
    """Time and token counters for one rollout replica, across all of its restarts.

    `down_s` is the time between restarts or after a failure. A failed replica's GPUs count as reserved, so
    its downtime grows until it returns, a stop is requested or the run ends. A final clean stop frees the
    GPUs and adds no downtime.
    """

    __slots__ = (
        "busy_s",
        "busy_since_s",
        "down_s",
        "end_s",
        "lost",
        "lost_prefix_tokens",
        "num_loads",
        "num_preemptions",
        "num_running",
        "num_turns",
        "output_tokens",
        "paused_s",
        "prefill_tokens",
        "ready",
        "ready_s",
        "recomputed_tokens",
    )

    def __init__(self, ready: ReplicaReady, now_s: float) -> None:
        self.ready = ready
        self.ready_s = now_s
        self.end_s = nan
        self.busy_s = 0.0
        self.busy_since_s = nan
        self.paused_s = 0.0
        self.down_s = 0.0
        self.lost = False
        self.num_running = 0
        self.num_turns = 0
        self.output_tokens = 0
        self.num_preemptions = 0
        self.recomputed_tokens = 0
        self.num_loads = 0
        self.prefill_tokens = 0
        self.lost_prefix_tokens = 0

    def again(self, ready: ReplicaReady, now_s: float) -> None:
        """Mark the replica as ready after its first start or a restart, keeping its counters."""
        if self.end_s == self.end_s:
            self.down_s += now_s - self.end_s
        self.ready = ready
        self.end_s = nan
        self.lost = False

    def submitted(self, now_s: float) -> None:
        """Record that a turn was submitted to the replica."""
        if self.num_running == 0:
            self.busy_since_s = now_s
        self.num_running += 1

    def turn_ended(self, now_s: float) -> None:
        """Record the end of a generation turn, unless the replica has already failed or stopped.

        A failure or stop has already ended all turns that ran on the replica.
        """
        if not self.num_running:
            return
        self.num_running -= 1
        if self.num_running == 0:
            self.busy_s += now_s - self.busy_since_s

    def prefilled(self, event: TurnFinished | TurnFailed, known_tokens: int) -> None:
        """Count a turn's prefilled tokens, including those recomputed after a prefix cache miss.

        Args:
            known_tokens: The length of the prompt prefix that the trajectory had already computed.
        """
        prompt, cached = event.prompt_tokens, event.cached_tokens
        self.prefill_tokens += prompt - cached
        if known_tokens > cached:
            self.lost_prefix_tokens += min(known_tokens, prompt) - cached

    def loaded(self, started_s: float, finished_s: float) -> None:
        """Record a weight load, counting its duration as paused time instead of busy time."""
        self.num_loads += 1
        self.paused_s += finished_s - started_s
        if self.num_running:
            self.busy_s -= max(0.0, finished_s - max(started_s, self.busy_since_s))

    def end(self, now_s: float, *, lost: bool = False) -> None:
        """Close the replica's busy time because it stopped, was lost, or the run ended."""
        if self.num_running:
            self.busy_s += now_s - self.busy_since_s
            self.num_running = 0
        if self.end_s == self.end_s:  # The replica was stopped, then lost while lent to the trainer.
            self.down_s += now_s - self.end_s
        self.end_s = now_s
        self.lost = lost

    def abandoned(self, now_s: float) -> None:
        """Stop counting downtime for a failed replica that will not return and owns no GPUs."""
        if self.lost:
            self.down_s += now_s - self.end_s
            self.end_s = now_s
            self.lost = False

    def run_over(self, now_s: float) -> None:
        """Finalize the counters at the end of the run. A lost replica counts as down until then."""
        if self.end_s != self.end_s:
            self.end(now_s)
        else:
            self.abandoned(now_s)


class Preempted(Protocol):
    """An object with preemption counters, such as a replica or a trajectory."""

    num_preemptions: int
    recomputed_tokens: int


def count_preempted(event: TurnFinished | TurnFailed, *where: Preempted) -> None:
    """Add a turn's KV cache preemptions and recomputed tokens to each of the given counters."""
    for each in where:
        each.num_preemptions += event.num_preemptions
        each.recomputed_tokens += event.recomputed_tokens


class ReplicaTable(dict[int, ReplicaStats]):
    """The usage counters of all replicas in a run, by replica ID in order of first appearance."""

    def ready(self, event: ReplicaReady, now_s: float) -> None:
        """Record that a replica became ready, after its first start or a restart."""
        self.setdefault(event.replica_id, ReplicaStats(event, now_s)).again(event, now_s)

    def gone(self, event: ReplicaStopped | ReplicaLost, now_s: float) -> None:
        """Record that a replica stopped or was lost, ignoring replicas that were never ready."""
        if event.replica_id in self:
            self[event.replica_id].end(now_s, lost=isinstance(event, ReplicaLost))

    def abandoned(self, replica_id: int, now_s: float) -> None:
        """Stop counting downtime for a failed replica that will not be restarted."""
        if replica_id in self:
            self[replica_id].abandoned(now_s)

    def run_over(
        self, now_s: float, usage: Mapping[int, ReplicaUsage]
    ) -> list[tuple[ReplicaStats, ReplicaUsage | None]]:
        """Finalize all replicas' counters at the end of the run.

        Returns:
            The replicas in order of appearance, each with its engine-reported usage or None.
        """
        for replica in self.values():
            replica.run_over(now_s)
        return [(replica, usage.get(replica_id)) for replica_id, replica in self.items()]
