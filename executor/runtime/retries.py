"""Live warnings about the recovery policy's retries, dropped trajectories and abandoned replicas."""

from collections import Counter
from collections.abc import Callable
from typing import Final

from libra.core import events as ev
from libra.core.actions import AbortTurn, DropTrajectory, SetTimer, Step, StopReplica
from libra.core.ids import DropReason, FailureKind, Place
from libra.core.views import ClusterView
from libra.policies.recovery import RecoveryConfig

_BATCH_TIMER: Final = "batch-collection:"
_FAILED_TURNS: Final = (FailureKind.TIMEOUT, FailureKind.ENGINE_ERROR)
_UNEXPECTED_DROPS: Final = (DropReason.PROMPT_TOO_LONG, DropReason.TOO_MANY_FAILURES)
"""The drop reasons to warn about. `RolloutTally` reports failed episodes, and routine drops are only counted
in the status line.
"""


def is_batch_timeout(event: ev.Event) -> bool:
    """Return whether an event is the recovery policy's timer for a late batch."""
    return isinstance(event, ev.TimerFired) and event.key.startswith(_BATCH_TIMER)


class Retries:
    """Warns about late batches, failed turns, dropped trajectories and abandoned replicas.

    Args:
        recovery: The recovery policy's config.
        warn: Called for every late batch, and for the 1st, 2nd, 4th and so on of each frequent fault.
    """

    def __init__(self, view: ClusterView, recovery: object, warn: Callable[[str], None]) -> None:
        self._view, self._warn = view, warn
        self._config = recovery if isinstance(recovery, RecoveryConfig) else None
        self._num_retries = 0
        self._counts: Counter[str] = Counter()

    def on_step(self, step: Step) -> None:
        """Warn about any faults in the controller's latest event and actions."""
        event = step.event
        if isinstance(event, ev.TrainStepFinished):
            self._num_retries = 0
        elif is_batch_timeout(event) and self._config:
            self._late_batch(step, self._config)
        elif isinstance(event, ev.TurnFailed) and event.kind in _FAILED_TURNS:
            self._count("a turn failed", f"{event.kind} on replica {event.replica_id}")
        for action in step.actions:
            if isinstance(action, DropTrajectory) and action.drop_reason in _UNEXPECTED_DROPS:
                self._count(f"a trajectory was dropped for {action.drop_reason}", action.reason)
            elif isinstance(action, StopReplica) and action.reason.startswith("given up"):
                self._warn(f"warning: replica {action.replica_id} is {action.reason}")

    def _count(self, what: str, why: str) -> None:
        self._counts[what] += 1
        if self._counts[what].bit_count() == 1:
            self._warn(f"warning: {what} ({self._counts[what]} so far): {why}")

    def _late_batch(self, step: Step, config: RecoveryConfig) -> None:
        """Warn that collecting a training batch timed out, and report which retry this is.

        Retries are counted by timeouts, as in the recovery policy. Counting actions would miss a retry in
        which all late trajectories are waiting for tools.
        """
        if not any(isinstance(each, SetTimer) and each.key.startswith(_BATCH_TIMER) for each in step.actions):
            return  # This timer belongs to an earlier step.
        view, most = self._view, config.batch_collection_max_retries
        aborted = sum(isinstance(each, AbortTurn) for each in step.actions)
        dropped = sum(
            isinstance(each, DropTrajectory) and each.drop_reason is DropReason.REQUEUED
            for each in step.actions
        )
        if not (aborted or dropped) and (view.trainer.stepping or view.trainer.publishing):
            return
        late = f"warning: no batch for step {view.trainer.version + 1} within {config.batch_collection_timeout_s:g} s"
        if self._num_retries >= most:
            self._num_retries = 0
            self._warn(
                f"{late} and {most} retries; trajectories of unfinished groups that are sampled again: {dropped}"
            )
        else:
            self._num_retries += 1
            self._warn(
                f"{late}; retry {self._num_retries} of {most} (turns placed again: {aborted}, tool calls still "
                f"running: {view.count(Place.IN_TOOL)})"
            )
