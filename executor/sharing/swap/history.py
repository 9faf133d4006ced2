"""The history of a run's plan transitions and loans, with their measured cost, in `plans.json`.

A plan takes effect once all its actions have ended without a failed start or resize. A run resumes under the old plan
if it is killed before then, or if the new trainer fails before its first step, for example from lack of memory.
"""

import asyncio
from collections.abc import Callable
from pathlib import Path

from executor.storage.plan_file import Entry, PlanFile, StoredPlan
from libra.core import actions as act
from libra.core import events as ev
from libra.core.actions import Step
from libra.core.ids import NO_ACTION
from libra.core.views import ClusterView
from libra.planner.transition_steps import STEP_OF_PLAN
from libra.record.summary.changes import predicted_loss

_STEPS = (act.DrainReplica, act.StopReplica, act.StartReplica, act.ResizeTrainer)


class PlanHistory:
    """Records a run's GPU plan transitions and replica loans in `plans.json`.

    Args:
        begins_with: The plan at the start of this attempt.
        configured_layout: The trainer layout in the user's config (see `PlanFile`).
        show: Prints a line.

    Attributes:
        at_rest: Set while no plan search or transition is in progress.

    Raises:
        UserError: If the existing file is unreadable.
    """

    def __init__(
        self,
        root: Path,
        view: ClusterView,
        begins_with: StoredPlan,
        configured_layout: tuple[int, ...],
        show: Callable[[str], None],
    ) -> None:
        self._root, self._view, self._show = root, view, show
        self._file = PlanFile(begins_with, configured_layout, PlanFile.read(root).entries)
        self._reason = ""  # The reason for the last plan search.
        self._num_searches = 0
        self.at_rest = asyncio.Event()
        self.at_rest.set()
        self._found: StoredPlan | None = None
        self._loss = ""  # A warning if the new plan is predicted to be slower.
        # The transition in progress, and its start time.
        self._change: tuple[Entry, StoredPlan, float] | None = None
        self._pending: set[int] = set()
        self._failure = ""
        self._lent: tuple[int, ...] = ()
        self._resize_asked_s = 0.0
        self._fallback: StoredPlan | None = None  # The previous plan, until the new trainer completes a step.
        self._close_entries()

    def on_step(self, step: Step) -> None:
        """Update the plan history from the controller's latest event and actions."""
        event = step.event
        self._num_searches -= isinstance(self._view.closed, act.SolvePlan)
        if isinstance(event, ev.PlanReady):
            self._found = StoredPlan(event.train_layout, event.rollout_tp)
            self._loss = predicted_loss(event.current_step_s, event.step_s)
        elif isinstance(event, ev.TrainStepFinished):
            self._fallback = None
        elif self._pending and getattr(event, "closes", NO_ACTION) in self._pending:
            self._step_ended(event)
        elif isinstance(closed := self._view.closed, act.ResizeTrainer):
            self._loan_changed(closed, step)
        for action_id, action in enumerate(step.actions, step.first_action_id):
            if isinstance(action, act.SolvePlan):
                self._reason = action.reason + _describe_correction(action)
                self._num_searches += 1
            elif isinstance(action, act.DeclinePlan) and self._found is not None:
                self._add(Entry("declined", self._version, str(self._found), action.reason), shown=False)
            elif isinstance(action, _STEPS):
                self._on_action_issued(action_id, action, step.now_s)
        if self._change is not None and not self._pending:
            self._change_ended(step.now_s)
        if self._num_searches or self._change is not None:
            self.at_rest.clear()
        else:
            self.at_rest.set()

    def close(self, failure: str) -> None:
        """Finalize the history of GPU plans when a run attempt ends.

        If the attempt failed before a resized trainer completed a step, revert to the previous plan.
        `failure` is the attempt's error message, or "" if there was none.
        """
        if failure and self._fallback not in (None, self._file.in_force):
            abandoned_plan, self._file.in_force = self._file.in_force, self._fallback
            why = f"the attempt failed before a step under it: {failure}"
            self._add(Entry("rolled back", self._version, str(abandoned_plan), why))
        self._close_entries()

    @property
    def _version(self) -> int:
        return int(self._view.trainer.version)

    def _on_action_issued(
        self,
        action_id: int,
        action: act.DrainReplica | act.StopReplica | act.StartReplica | act.ResizeTrainer,
        now_s: float,
    ) -> None:
        if isinstance(action, act.ResizeTrainer):
            self._resize_asked_s = now_s
        if self._found is None or not action.reason.startswith(STEP_OF_PLAN):
            return
        self._pending.add(action_id)
        if self._change is None:
            entry = Entry("under way", self._version, str(self._found), self._reason)
            self._change, self._failure = (entry, self._found, now_s), ""
            self._add(entry)
            if self._loss:
                self._show(f"warning: {self._loss}")

    def _step_ended(self, event: ev.Event) -> None:
        assert self._change is not None
        self._pending.discard(getattr(event, "closes", NO_ACTION))
        if isinstance(event, ev.TrainerResized):
            self._change[0].pause_s += event.finished_s - event.started_s
            self._fallback = self._file.in_force
        elif isinstance(event, ev.ActionFailed) and isinstance(
            self._view.closed, act.StartReplica | act.ResizeTrainer
        ):
            self._failure = self._failure or event.message

    def _change_ended(self, now_s: float) -> None:
        assert self._change is not None
        (entry, plan, since_s), self._change = self._change, None
        entry.took_s = now_s - since_s
        if self._failure:
            entry.kind, entry.why, self._fallback = "rolled back", self._failure, None
        else:
            entry.kind, self._file.in_force = "applied", plan
        self._show(f"plan {entry.kind}, {entry}")
        self._write()

    def _loan_changed(self, action: act.ResizeTrainer, step: Step) -> None:
        event = step.event
        parts = [
            f"replicas {', '.join(map(str, sorted(replicas)))} {verb}"
            for verb, replicas in (
                ("lent", set(action.lent).difference(self._lent)),
                ("returned", set(self._lent).difference(action.lent)),
            )
            if replicas
        ]
        if not parts:
            return
        entry = Entry(
            "loan", self._version, " and ".join(parts), action.reason, step.now_s - self._resize_asked_s
        )
        if isinstance(event, ev.TrainerResized):
            self._lent, entry.pause_s = action.lent, event.finished_s - event.started_s
            entry.what += f", {sum(event.node_gpus)} GPUs train"
        elif isinstance(event, ev.ActionFailed):
            entry.what, entry.why = f"failed: {entry.what}", event.message
        self._add(entry)

    def _close_entries(self) -> None:
        self._file.interrupt()
        self._write()

    def _add(self, entry: Entry, *, shown: bool = True) -> None:
        self._file.add(entry)
        if shown:
            self._show(f"loan, {entry}" if entry.kind == "loan" else f"plan {entry.kind}, {entry}")
        self._write()

    def _write(self) -> None:
        try:
            self._file.write(self._root)
        except OSError as error:  # Not fatal, because any plan can resume from any checkpoint.
            self._show(f"warning: the plan in force was not stored: {error}")


def _describe_correction(asked: act.SolvePlan) -> str:
    if (asked.train_scale, asked.rollout_scale) == (1.0, 1.0):
        return ""
    scales = f"training x {asked.train_scale:g}, rollout x {asked.rollout_scale:g}"
    return f"; predictions corrected by measured steps: {scales}"
