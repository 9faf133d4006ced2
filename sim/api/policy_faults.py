"""Helpers for `check_policy` that inject faults, detect endless timers and simulate resuming."""

import json
from collections.abc import Iterator

import numpy as np

from libra.core import events as ev
from libra.core.actions import AbortTurn, Action, DropTrajectory, SetTimer
from libra.core.errors import PolicyError
from libra.core.ids import DropReason, Place, WeightVersion
from libra.core.step import Step
from libra.core.views import ClusterView
from libra.job.resolved import Resolved
from libra.policies.recovery import Recovery, RecoveryConfig
from libra.policies.state import load_states, save_states
from libra.workloads.mixing.parts import MixedSource
from libra.workloads.shaping.groups import group_of
from libra.workloads.table import Chunk, WorkloadSource
from sim.backend.driver import SimDriver

_ABORT_SHARE, _DROP_SHARE = 0.08, 0.02
_MAX_TIMERS = 2_000
_MAX_EVENTS = 100_000
"""The number of events beyond which a policy check is considered stuck in a loop.

A check normally takes a few thousand events. `_MAX_TIMERS` is the corresponding limit for timers.
"""
_GUARDED_EVENTS = 800
"""The number of events to check for writes to the read-only cluster view.

The check is slow, so it covers only the first train steps.
"""


class EnoughSeen(Exception):
    """An exception that stops a debug-mode simulation once enough events have been checked."""


class Disturbing(Recovery):
    """The built-in recovery policy, extended to randomly abort turns and drop started trajectories."""

    ignores = frozenset[type]()

    def __init__(self, config: RecoveryConfig, rng: np.random.Generator) -> None:
        super().__init__(config, rng)
        self._rng = rng

    def on_event(self, now: float, event: ev.Event, view: ClusterView) -> Iterator[Action]:
        """Handle failures as `Recovery` does, then occasionally abort a random turn or drop a trajectory."""
        yield from super().on_event(now, event, view)
        if not isinstance(event, ev.TurnFinished | ev.ToolReturned | ev.TrajectoryFinished):
            return
        started = [t for t in view.trajectories.values() if t.place not in (Place.BACKLOG, Place.TRAINING)]
        if not started:
            return
        victim, draw = started[self._rng.integers(len(started))], self._rng.random()
        if draw < _DROP_SHARE:
            yield DropTrajectory(victim.trajectory_id, DropReason.TOO_MANY_FAILURES, "by check_policy")
        elif draw < _DROP_SHARE + _ABORT_SHARE and victim.place is Place.GENERATING:
            yield AbortTurn(victim.trajectory_id, victim.submit_id, "by check_policy")


class Checkpoint:
    """An in-memory checkpoint taken after train step `version`, for testing that policies can resume.

    It contains the policies' state and the IDs of the finished prompt groups.
    """

    def __init__(self, version: int) -> None:
        self.version = version
        self.state = b""
        self.done_groups: set[int] = set()
        self.is_taken = False


class Watch:
    """A simulation observer that logs controller steps, takes a checkpoint and detects endless loops.

    It raises PolicyError if a policy keeps setting timers while the run makes no progress.
    """

    def __init__(self, resolved: Resolved, checkpoint: Checkpoint, *, resumes: bool) -> None:
        self.steps: list[Step] = []
        self._resolved, self._checkpoint, self._resumes = resolved, checkpoint, resumes
        self._arrived: set[int] = set()
        self._num_timers = 0
        self._driver: SimDriver

    def begin(self, driver: SimDriver) -> None:
        """Attach to the driver before the simulation starts, and restore the checkpoint if resuming."""
        self._driver = driver
        if not self._resumes:
            return
        driver.resume_at(WeightVersion(self._checkpoint.version))
        policies = self._resolved.policies_of(driver.controller)
        load_states(policies, self._checkpoint.state, "its checkpoint")
        saved = json.loads(self._checkpoint.state or "{}")
        for role, state in json.loads(save_states(policies) or "{}").items():
            if _unordered(state) != _unordered(saved[role]):
                raise PolicyError(
                    f"policy {type(policies[role]).__name__}: state_dict() after load_state_dict(state) is not "
                    "state; restore everything that it saves"
                )

    def on_step(self, step: Step) -> None:
        """Log a controller step, check for endless loops, and take the checkpoint when it is due."""
        self.steps.append(step)
        self._check_timers(step)
        if step.seq == _GUARDED_EVENTS and self._resolved.private["sim"].debug:
            raise EnoughSeen
        if isinstance(step.event, ev.TrajectoryArrived):
            self._arrived.add(step.event.group_id)
        view, checkpoint = self._driver.view, self._checkpoint
        if isinstance(step.event, ev.TrainStepFinished):
            state = save_states(self._resolved.policies_of(self._driver.controller))
            if step.event.version == checkpoint.version:
                checkpoint.done_groups = self._arrived - view.groups.keys()
                checkpoint.state, checkpoint.is_taken = state, True

    def _check_timers(self, step: Step) -> None:
        """Raise PolicyError if the simulation appears to be stuck in a loop.

        The signs are too many events in total, or too many timers in a row that fire while the cluster is
        idle or the clock stands still.
        """
        if isinstance(step.event, ev.TimerFired):
            is_idle = self._driver.controller.is_at_rest() or step.now_s == self.steps[-2].now_s
            self._num_timers += is_idle
        elif not isinstance(step.event, ev.MetricsSampled):
            self._num_timers = 0
        if self._num_timers > _MAX_TIMERS:
            raise PolicyError(self.endless_timers())
        if len(self.steps) > _MAX_EVENTS:
            last = next(each for each in reversed(self.steps) if each.actions)
            raise PolicyError(
                f"{_MAX_EVENTS:,} events without an end; the last action was {last.actions[-1]} by policy "
                f"{last.policies[-1]}; do not repeat an action that makes no progress"
            )

    def endless_timers(self) -> str:
        """Return an error message that blames a stuck run on the policy that keeps setting timers.

        Return "" if no policy has set a timer in response to another timer.
        """
        for step in reversed(self.steps):
            for action, policy in zip(step.actions, step.policies, strict=True):
                if isinstance(action, SetTimer) and isinstance(step.event, ev.TimerFired):
                    return (
                        f"endless timers: policy {policy} keeps renewing its timer {action.key!r} while nothing "
                        "else happens; set it later than now, and only while the run makes progress"
                    )
        return ""


def _unordered(stored: object) -> object:
    """Normalize a saved policy state, so that comparisons ignore the order of sets and dicts."""
    if isinstance(stored, list):
        return [_unordered(item) for item in stored]
    if not isinstance(stored, dict):
        return repr(stored)
    if stored.keys() & {"set", "frozenset", "dict"}:
        return {kind: sorted(repr(_unordered(item)) for item in items) for kind, items in stored.items()}
    return {key: _unordered(value) for key, value in stored.items()}


def remaining(workload: WorkloadSource, checkpoint: Checkpoint) -> WorkloadSource:
    """Return a resumed run's workload."""
    if isinstance(workload, MixedSource):
        parts = {name: _Remaining(each, checkpoint) for name, each in workload.parts.items()}
        return MixedSource(workload.config, parts)
    return _Remaining(workload, checkpoint)


class _Remaining:
    """A workload wrapper for a resumed run, which skips prompt groups finished before the checkpoint."""

    def __init__(self, workload: WorkloadSource, checkpoint: Checkpoint) -> None:
        self.supply = workload.supply
        self._groups = (
            group_of(chunk, group_id)
            for chunk in iter(workload.next_chunk, None)
            for group_id in dict.fromkeys(chunk.group_id.tolist())
            if group_id not in checkpoint.done_groups
        )

    def next_chunk(self) -> Chunk | None:
        """Return the trajectories of the next unfinished prompt group, or None if no group is left."""
        return next(self._groups, None)
