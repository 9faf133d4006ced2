"""What `check_policy` does to a run besides losing replicas: it disturbs turns, watches timers, and resumes."""

import json
from collections.abc import Iterator

import numpy as np

from libra.config.resolve import Resolved
from libra.core import events as ev
from libra.core.actions import AbortTurn, Action, DropTrajectory, SetTimer
from libra.core.errors import PolicyError
from libra.core.ids import DropReason, Place, WeightVersion
from libra.core.step import Step
from libra.core.views import ClusterView
from libra.policies._state import load_states, save_states
from libra.policies.recovery import Recovery, RecoveryConfig
from libra.workloads._shaping.requeued import group_of
from libra.workloads.table import Chunk, WorkloadSource
from sim.model.driver import SimDriver

_ABORT_SHARE, _DROP_SHARE = 0.08, 0.02
_MAX_TIMERS = 2_000
_MAX_EVENTS = 100_000
"""Beyond these the kit's small runs, of a few thousand events, go in circles."""
_GUARDED_EVENTS = 800
"""The guard that detects writes to the view is slow, so it watches only the first train steps."""


class EnoughSeen(Exception):
    """Ends a guarded run early."""


class Disturbing(Recovery):
    """The built-in recovery, which now and then also aborts a turn or drops a trajectory that has started."""

    ignores = frozenset[type]()

    def __init__(self, config: RecoveryConfig, rng: np.random.Generator) -> None:
        super().__init__(config, rng)
        self._rng = rng

    def on_event(self, now: float, event: ev.Event, view: ClusterView) -> Iterator[Action]:
        """Recover, and disturb after some of the tool calls and turns."""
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
    """What a real run would save after train step `version`."""

    def __init__(self, version: int) -> None:
        self.version = version
        self.state = b""
        self.done_groups: set[int] = set()
        self.is_taken = False


class Watch:
    """Follows one run. It keeps the steps, takes a checkpoint, and raises PolicyError for endless timers."""

    def __init__(self, resolved: Resolved, checkpoint: Checkpoint, *, resumes: bool) -> None:
        self.steps: list[Step] = []
        self._resolved, self._checkpoint, self._resumes = resolved, checkpoint, resumes
        self._arrived: set[int] = set()
        self._num_timers = 0
        self._driver: SimDriver

    def begin(self, driver: SimDriver) -> None:
        """Take the driver before it runs, and restore the checkpoint if this run resumes."""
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
        """Take in what the controller has just handled."""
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
        """Count the timers that fire in a row while nothing else is in flight, or while no time passes."""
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
        """Describe the last timer of a run that only its timers keep going; empty if it has set none."""
        for step in reversed(self.steps):
            for action, policy in zip(step.actions, step.policies, strict=True):
                if isinstance(action, SetTimer) and isinstance(step.event, ev.TimerFired):
                    return (
                        f"endless timers: policy {policy} keeps renewing its timer {action.key!r} while nothing "
                        "else happens; set it later than now, and only while the run makes progress"
                    )
        return ""


def _unordered(stored: object) -> object:
    """Return a saved state in a form that compares equal whatever the order of its sets and dicts."""
    if isinstance(stored, list):
        return [_unordered(item) for item in stored]
    if not isinstance(stored, dict):
        return repr(stored)
    if stored.keys() & {"set", "frozenset", "dict"}:
        return {kind: sorted(repr(_unordered(item)) for item in items) for kind, items in stored.items()}
    return {key: _unordered(value) for key, value in stored.items()}


class Remaining:
    """A workload without the groups that a checkpoint has done."""

    def __init__(self, workload: WorkloadSource, checkpoint: Checkpoint) -> None:
        self.supply = workload.supply
        self._groups = (
            group_of(chunk, group_id)
            for chunk in iter(workload.next_chunk, None)
            for group_id in dict.fromkeys(chunk.group_id.tolist())
            if group_id not in checkpoint.done_groups
        )

    def next_chunk(self) -> Chunk | None:
        """The next group."""
        return next(self._groups, None)
