"""The driver that runs Libra's controller for a verl job.

It runs in its own process, so that a hung or crashed routing policy cannot take down the job. It never blocks, and
acts only when a worker calls. After any failure, it adds a warning to the record and tells the workers to fall back
to verl's routing.
"""

import heapq
import itertools
import math
import time
import urllib.request
import weakref
from collections import defaultdict, deque
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from http.client import HTTPException
from pathlib import Path
from typing import Any, Final, NamedTuple

from executor.engines.http.client import EngineMetrics, read_cache, read_metrics
from executor.engines.http.metrics import CacheReport
from executor.verl.job import Job
from executor.verl.link import Answered, Called, Ended, GroupArrived, Key, Message, Reply, Route
from executor.verl.record import fallback_warning, mark_fallback, say
from libra.core import actions as act
from libra.core import events as ev
from libra.core.errors import PolicyError
from libra.core.ids import (
    NO_ACTION,
    ActionId,
    FailureKind,
    GroupId,
    NextStep,
    Place,
    PromptId,
    ReplicaId,
    Supply,
    ToolStatus,
)
from libra.cost.serving.kv_cache import CacheGroups
from libra.policies.recovery import Recovery
from libra.record.journal import step_line

_TIMEOUT_S: Final = 2.0
_WITHOUT_PROXY: Final = urllib.request.build_opener(urllib.request.ProxyHandler({}))

_LONGEST_WAIT_S: Final = 1.0
"""The most time between two worker calls that counts toward a policy stall. Workers call several times a
second, so a longer gap means that they are busy.
"""
_ANY_LENGTH: Final = 2**30


class Poll(NamedTuple):
    """A snapshot of the servers in verl's load balancer, with metrics for those that responded."""

    servers: Sequence[str]
    metrics: dict[str, EngineMetrics]
    caches: dict[str, CacheReport | None]


def poll(servers: Sequence[str], *, reads_counters: bool) -> Poll:
    """Fetch each `host:port` server's vLLM metrics if `reads_counters` is true. This call blocks."""
    found = Poll(servers, {}, {})
    for server in servers if reads_counters else ():
        with suppress(OSError, HTTPException):
            with _WITHOUT_PROXY.open(f"http://{server}/metrics", timeout=_TIMEOUT_S) as response:
                text = response.read().decode(errors="replace")
            found.metrics[server] = read_metrics(text)
            found.caches[server] = read_cache(text)
    return found


@dataclass(slots=True)
class _Sample:
    """The state that Libra keeps for one verl trajectory.

    Attributes:
        pending: The ID of the trajectory's last `StartTrajectory` or `SubmitTurn` action.
        since_s: When its last generation request started or finished.
        is_watched: Whether verl picks its servers, so that Libra only records it.
    """

    key: Key
    worker: str
    trajectory_id: Any
    group_id: GroupId
    pending: ActionId = NO_ACTION
    since_s: float = 0.0
    is_cancelled: bool = False
    is_watched: bool = False
    reward: float = math.nan


class Driver:
    """An adapter that turns verl workers' messages into events, and the routing policy's actions into replies.

    Exceptions from the policy's constructor propagate.

    Args:
        journal: The run record's event log, which is appended to.
        first_poll: The initial list of inference servers.
    """

    def __init__(self, job: Job, journal: Path, first_poll: Poll) -> None:
        resolved = job.resolved()
        self._controller = resolved.build_controller()
        self._view, self._experiment = self._controller.view, resolved.experiment
        self._timeout_s, self._path, self._journal = job.timeout_s, journal, journal.open("ab")
        weakref.finalize(self, self._journal.close)
        self._began_s, self._now_s, self._held_s = time.monotonic(), 0.0, 0.0
        self._does_route = job.routes
        self._samples: dict[Key, _Sample] = {}
        self._by_id: dict[int, _Sample] = {}
        self._trajectory_ids: Any = itertools.count()
        self._group_ids: Any = itertools.count()
        self._servers: list[str] = []  # Indexed by replica ID.
        self._serving: dict[str, ReplicaId] = {}
        self._timers: list[tuple[float, ActionId, str]] = []
        self._routes: defaultdict[str, list[tuple[Key, Route]]] = defaultdict(list)
        self._version: Any = 0
        self._inbox: deque[ev.Event] = deque([ev.RunStarted(Supply.PUSH)])
        self._has_fallen_back = False
        self.exchange("", [first_poll])

    @property
    def is_busy(self) -> bool:
        """Whether any trajectory is in flight."""
        return bool(self._samples)

    def exchange(self, worker: str, messages: Sequence[Message | Poll]) -> Reply:
        """Process a verl worker's messages, and return the new routing decisions for that worker.

        After any error in Libra, this always returns None, so that verl's own routing takes over.
        """
        if self._has_fallen_back:
            return None
        try:
            before_s, self._now_s = self._now_s, time.monotonic() - self._began_s
            self._check_stall(self._now_s - before_s)
            while self._timers and self._timers[0][0] <= self._now_s:
                self._inbox.append(ev.TimerFired(*heapq.heappop(self._timers)[1:]))
            for message in messages:
                self._handle_message(worker, message)
            self._emit()
            self._journal.flush()
        except Exception as error:
            is_full = isinstance(error, OSError)
            self._fall_back(
                f"the journal cannot be written ({error})" if is_full else str(error) or repr(error)
            )
            return None
        return self._routes.pop(worker, [])

    def _fall_back(self, reason: str) -> None:
        self._has_fallen_back = True
        self._samples.clear()
        with suppress(OSError):
            self._journal.close()
        mark_fallback(self._path, reason, routes=self._does_route)
        say(f"WARNING: {fallback_warning(reason, routes=self._does_route)}")

    def _check_stall(self, waited_s: float) -> None:
        """Raise PolicyError if the routing policy leaves ready turns unrouted for too long while nothing runs.

        The policy may delay turns while other trajectories generate or run tools, because that may free
        capacity.
        """
        count = self._view.count
        if not count(Place.READY) or count(Place.GENERATING) or count(Place.IN_TOOL):
            self._held_s = 0.0
            return
        self._held_s += min(waited_s, _LONGEST_WAIT_S)
        if self._held_s > self._timeout_s:
            held = f"{count(Place.READY)} turns for {self._timeout_s:g} s"
            raise PolicyError(f"the policy has held {held} while {len(self._serving)} servers were idle")

    def _handle_message(self, worker: str, message: Message | Poll) -> None:
        match message:
            case Answered():
                self._placed(self._samples[message.key], message.next_server)
                self._answered(self._samples[message.key], message)
            case Called():
                self._placed(self._samples[message.key], message.server)
                self._called(self._samples[message.key], message.prompt_tokens)
            case Ended():
                self._ended(self._samples[message.key], message.reward)
            case GroupArrived():
                self._arrived(worker, message)
            case Poll():
                self._polled(message)

    def _arrived(self, worker: str, group: GroupArrived) -> None:
        self._note_version(group.version)
        group_id, prompt_id = next(self._group_ids), PromptId(group.prompt_id)
        for index in range(group.size):
            sample = _Sample((group.uid, index), worker, next(self._trajectory_ids), group_id)
            self._samples[sample.key] = self._by_id[sample.trajectory_id] = sample
            self._emit(ev.TrajectoryArrived(sample.trajectory_id, group_id, prompt_id, index, group.size, 0))

    def _placed(self, sample: _Sample, server: str) -> None:
        """Notify the routing policy that verl itself sent the sample's request to `server`. Do nothing if it is "".

        Call this before emitting the event that makes the turn ready to route.
        """
        if not server:
            return
        if server not in self._serving:
            self._add_server(server, None)
        sample.is_watched = True
        self._emit(ev.TurnPlaced(sample.trajectory_id, self._serving[server]))

    def _called(self, sample: _Sample, prompt_tokens: int) -> None:
        trajectory = self._view.trajectories[sample.trajectory_id]
        if trajectory.place is Place.STARTING:
            self._emit(ev.TrajectoryStarted(sample.pending, sample.trajectory_id, prompt_tokens))
            return
        # The client sees neither the tool's name nor its outcome.
        tool = trajectory.turn - 1, "tool", ToolStatus.SUCCESS
        added, waited_s = max(0, prompt_tokens - trajectory.prompt_tokens), self._now_s - sample.since_s
        self._emit(ev.ToolReturned(sample.trajectory_id, *tool, added, waited_s, prompt_tokens))

    def _answered(self, sample: _Sample, answer: Answered) -> None:
        trajectory = self._view.trajectories[sample.trajectory_id]
        # Only a submitted turn can fail, so fail it once the policy submits it.
        if trajectory.place is Place.READY:
            sample.is_cancelled = True
            return
        self._note_version(answer.version)
        if answer.outcome == "server_left":
            self._remove_server(self._servers[trajectory.replica_id])
        self._emit(self._turn_end(sample, answer))

    def _turn_end(self, sample: _Sample, answer: Answered) -> ev.TurnFinished | ev.TurnFailed:
        trajectory, tokens = self._view.trajectories[sample.trajectory_id], answer.output_tokens
        version: Any = answer.version if tokens else -1
        head = sample.pending, sample.trajectory_id, trajectory.turn, trajectory.replica_id
        counts = (
            trajectory.prompt_tokens,
            tokens,
            answer.cached_tokens,
            0,
            0,
            version,
            version,
            version * tokens,
        )
        submitted_s, sample.since_s = sample.since_s, self._now_s
        if answer.outcome == "finished":  # Queueing time and time to first token are not reported by verl.
            times = submitted_s, submitted_s, submitted_s, self._now_s
            return ev.TurnFinished(*head, *counts, *times, NextStep.UNKNOWN, "")
        kind = FailureKind.ENGINE_ERROR if answer.outcome == "failed" else FailureKind.ABORTED
        started_s = submitted_s if tokens else -1.0
        return ev.TurnFailed(*head, kind, *counts, submitted_s, self._now_s, started_s, started_s)

    def _ended(self, sample: _Sample, reward: float) -> None:
        trajectory = self._view.trajectories[sample.trajectory_id]
        if trajectory.place is Place.STARTING:
            self._emit(ev.ActionFailed(sample.pending, FailureKind.REFUSED, "its agent loop made no call"))
            return
        # Policies expect the trajectory in the view. Without a trainer, it stays there only while it awaits
        # its reward.
        sample.reward = reward
        self._emit(ev.TrajectoryFinished(sample.trajectory_id, trajectory.turn, reward, awaits_reward=True))
        self._emit(*self._scores(sample.group_id))

    def _scores(self, group_id: GroupId) -> list[ev.Event]:
        """Return a group's reward events and drop its samples' state, or return [] if any is unfinished."""
        group = self._view.groups.get(group_id)
        members = [] if group is None else list(group.members())
        if any(each.place is not Place.FINISHED for each in members):
            return []
        return [
            ev.TrajectoryScored(each.trajectory_id, self._pop_sample(each.trajectory_id).reward)
            for each in members
        ]

    def _pop_sample(self, trajectory_id: int) -> _Sample:
        return self._samples.pop(self._by_id.pop(trajectory_id).key)

    def _note_version(self, version: Any) -> None:
        if version > self._version:
            self._version, now_s = version, self._now_s
            loads = [
                ev.WeightsLoaded(NO_ACTION, each, version, now_s, now_s) for each in self._serving.values()
            ]
            self._emit(ev.WeightsPublished(NO_ACTION, version, now_s, now_s), *loads)

    def _polled(self, poll: Poll) -> None:
        for server in [each for each in self._serving if each not in poll.servers]:
            self._remove_server(server)
        for server in [each for each in poll.servers if each not in self._serving]:
            self._add_server(server, poll.caches.get(server))
        if poll.metrics and self._samples:
            rows = [
                (self._serving[server], each.num_running, each.num_waiting, each.kv_used_fraction)
                for server, each in poll.metrics.items()
            ]
            self._emit(ev.MetricsSampled(*zip(*rows, strict=True)))

    def _add_server(self, server: str, report: CacheReport | None) -> None:
        if server not in self._servers:
            self._servers.append(server)
        replica_id = self._serving[server] = ReplicaId(self._servers.index(server))
        rollout = self._experiment.heterogeneous_rollout
        tp = rollout.instances[0].num_gpus
        node_id: Any = replica_id * tp // self._experiment.cluster.gpus_per_node
        groups = CacheGroups(self._experiment.model, tp)
        if report is None:
            pool_tokens = self._experiment.rollout_costs()[tp].kv_capacity_tokens
            cache = groups.of_simulated(pool_tokens, self._experiment.block_tokens)
        else:
            cache = report.cache(groups, rollout.engine.speculation.most_draft_tokens)
        # Without routing, accept any length, because verl may send requests that Libra does not expect.
        sizes = (
            cache.capacity_tokens,
            rollout.instances[0].dp * rollout.engine.max_num_seqs,
            rollout.max_model_len if self._does_route else _ANY_LENGTH,
            cache.state_tokens,
            cache.window_tokens,
            cache.window_fraction,
        )
        self._emit(ev.ReplicaReady(NO_ACTION, replica_id, tp, node_id, self._version, *sizes))

    def _remove_server(self, server: str) -> None:
        if server in self._serving:
            self._emit(ev.ReplicaStopped(NO_ACTION, self._serving.pop(server)))

    def _emit(self, *events: ev.Event) -> None:
        """Pass events to the controller and execute its actions, until no resulting event remains."""
        self._inbox.extend(events)
        while self._inbox:
            step = self._controller.handle(self._now_s, self._inbox.popleft())
            self._journal.write(step_line(step))
            for number, (action, policy) in enumerate(zip(step.actions, step.policies, strict=True)):
                self._perform(ActionId(step.first_action_id + number), action, policy)
            if self._controller.follow_up is not None:
                self._inbox.append(self._controller.follow_up)

    def _perform(self, action_id: ActionId, action: act.Action, policy: str) -> None:
        match action:
            case act.SubmitTurn():
                sample = self._by_id[action.trajectory_id]
                sample.pending, sample.since_s = action_id, self._now_s
                if sample.is_cancelled:
                    self._inbox.append(self._turn_end(sample, Answered(sample.key, "failed")))
                elif not sample.is_watched:
                    route = Route(self._servers[action.replica_id], action.max_tokens, action.priority)
                    self._routes[sample.worker].append((sample.key, route))
            case act.StartTrajectory():
                self._by_id[action.trajectory_id].pending = action_id
            case act.SetTimer():
                heapq.heappush(self._timers, (action.at_s, action_id, action.key))
            case act.DropTrajectory() if policy == Recovery.__name__:  # The trajectory has failed in verl.
                self._inbox += self._scores(self._pop_sample(action.trajectory_id).group_id)
            case act.AbortTurn() | act.EvictTrajectory():
                pass  # An abort may lose the race with its turn's completion, and here it always does.
            case _:
                raise PolicyError(
                    f"a verl job cannot serve {type(action).__name__} of {policy} ({action.reason})"
                )
