"""Console output of a run: a metrics line per train step, and a status line on queues and engines.

On a terminal, the status line is rewritten in place. In a log, it is printed only after a period without
output. The `status` command shows it too.
"""

import shutil
import sys
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, TextIO

from executor.backend.trainer import StepLog
from executor.system import progress
from libra.core import events as ev
from libra.core.actions import DropTrajectory, Step, SubmitTurn
from libra.core.ids import DropReason, Ending, Place
from libra.core.state import GONE
from libra.core.views import ClusterView
from libra.record.learning import CUT_OFF_REMEDY, describe_step, duration, is_cut_off, limits_warning

_PERIOD_S: Final = 1.0
_ETA_WINDOW_STEPS: Final = 20
"""The number of recent steps used to estimate the remaining time."""


class Status:
    """A printer of a run's progress and warnings, to stderr by default.

    Args:
        has_reference: Whether KL to a reference model is measured.
        has_fixed_lengths: Whether responses are meant to hit their length limit.

    Attributes:
        on_trouble: Called with each warning or error passed to `say`.
        on_line: Called with every printed line except the live status line.
        left_out_nodes: Returns the nodes currently excluded from running containers.
        outage: Returns the service that episodes are waiting for, or "".
        first_turn_s: When the first turn was submitted.
    """

    def __init__(
        self,
        view: ClusterView,
        total_steps: int,
        out: TextIO | None = None,
        *,
        has_reference: bool = False,
        has_fixed_lengths: bool = False,
    ) -> None:
        self._has_reference, self._has_fixed_lengths = has_reference, has_fixed_lengths
        self._step_ends_s: deque[float] = deque(maxlen=_ETA_WINDOW_STEPS + 1)
        self._num_cut_off = self._num_at_limits = 0
        self.on_trouble: Callable[[str], None] = lambda text: None
        self.on_line: Callable[[str], None] = lambda text: None
        self.left_out_nodes: Callable[[], Iterable[str]] = tuple
        self.outage: Callable[[], str] = str
        self.first_turn_s: float | None = None
        self.is_closed = False
        self._view = view
        self._total_steps = total_steps
        self._out = sys.stderr if out is None else out
        self._terminal = self._out.isatty()
        self._shown_s = -_PERIOD_S
        self._window: list[tuple[float, int]] = []
        self._last: StepLog | None = None
        self._width = self._num_dropped = 0
        self._window_s = 10.0

    def on_step(self, step: Step) -> None:
        """Update the counters and the terminal's status line after a controller step."""
        event = step.event
        if self.first_turn_s is None and any(isinstance(action, SubmitTurn) for action in step.actions):
            self.first_turn_s = step.now_s
        for action in step.actions:
            self._num_dropped += (
                type(action) is DropTrajectory and action.drop_reason is not DropReason.SKIPPED
            )
        if isinstance(event, ev.TurnFinished | ev.TurnFailed):
            self._window.append((step.now_s, event.output_tokens))
        if self._terminal and step.now_s - self._shown_s >= _PERIOD_S:
            self._shown_s = step.now_s
            self._rewrite(self.line(step.now_s))

    def on_train_step(self, log: StepLog, row: Mapping[str, Any]) -> None:
        """Print a finished train step's metrics and warnings. `row` is its row of `steps.jsonl`."""
        # No tokens arrive during a colocated train step, so average over a whole cycle.
        if self._view.trainer.colocated:
            self._window_s = max(1e-9, log.finished_s - (self._last.finished_s if self._last else 0.0))
        self._last = log
        self._step_ends_s.append(log.finished_s)
        pace = (self._time_left(log.finished_s), f"{duration(self._step_s())}/step")
        stale = f"staleness {log.staleness_mean:.1f}" * (log.staleness_mean > 0)
        dropped = f"dropped {self._num_dropped:,}" * bool(self._num_dropped)
        metrics_text = describe_step(row, *pace, stale, dropped, has_reference=self._has_reference)
        self.show(f"{log.finished_s:7.1f} s | step {log.version}/{self._total_steps} | {metrics_text}")
        if is_cut_off(row) and not self._has_fixed_lengths:
            self._num_cut_off += 1
            if self._num_cut_off in (1, 10, 100, 1000):
                count = f" ({self._num_cut_off:,} such steps so far)" * (self._num_cut_off > 1)
                self.show(f"warning: every answer of step {log.version} was cut off{count}; {CUT_OFF_REMEDY}")
            if log.endings.keys() <= {Ending.TOKENS}:  # The warning about cut-off responses covers this.
                return
        if warning := limits_warning(log.endings):
            self._num_at_limits += 1
            if self._num_at_limits in (1, 10, 100, 1000):
                self.show(f"warning: step {log.version}: {warning}")

    def _step_s(self) -> float:
        """Return the mean recent step time.

        The first step also fills the pipeline, so it counts only if it is the only step.
        """
        ends = self._step_ends_s
        return (ends[-1] - ends[0]) / (len(ends) - 1) if len(ends) > 1 else ends[0]

    def _time_left(self, now_s: float) -> str:
        if self._last is None or (num_left := self._total_steps - self._last.version) <= 0:
            return ""
        step_s = self._step_s()
        return f"{duration(num_left * step_s - min(step_s, now_s - self._last.finished_s))} left"

    def say(self, text: str) -> None:
        """Print a warning or error as a permanent line, and notify `on_trouble`."""
        self.on_trouble(text)
        self.show(text)

    def show(self, text: str) -> None:
        """Print a permanent line, which the status line will not overwrite."""
        self.on_line(text)
        self._clear()
        print(text, file=self._out, flush=True)
        progress.printed()

    def line(self, now_s: float) -> str:
        """Return the status line: step, reward, throughput, queue lengths and engine loads."""
        view, last = self._view, self._last
        self._window = [(t, n) for t, n in self._window if t > now_s - self._window_s]
        span = min(max(now_s, 1e-9), self._window_s)
        rate = sum(n for _, n in self._window) / span
        # The view is updated slightly later.
        version = max(view.trainer.version, last.version if last else 0)
        step = f"step {version}/{self._total_steps}"
        metrics_text = f" | reward {last.reward_mean:.3f}" if last else ""
        metrics_text += f" | {left}" if (left := self._time_left(now_s)) else ""
        places = (
            f"queue {view.count(Place.READY)}, tools {view.count(Place.IN_TOOL)}, "
            f"complete groups {len(view.complete_groups)}"
        ) + (f", dropped {self._num_dropped:,}" if self._num_dropped else "")
        loads = " ".join(
            f"{r.replica_id}:{r.num_turns}{'' if r.status == 'ready' else '(' + r.status + ')'}"
            for r in view.replicas.values()
            if r.wanted or r.status not in GONE  # Omit replicas that a plan has removed.
        )
        nodes = f" | nodes left out: {names}" if (names := ", ".join(self.left_out_nodes())) else ""
        step += f" | waiting for {outage}" if (outage := self.outage()) else ""
        return f"{now_s:7.1f} s | {step}{metrics_text} | {rate:,.0f} tokens/s | {places}{nodes} | engines {loads}"

    def waiting_for(self) -> str:
        """Return a description of what the run is waiting for."""
        trainer = self._view.trainer
        if outage := self.outage():
            return outage
        if trainer.stepping and self._last is not None and self._last.version > trainer.version:
            return f"the checkpoint of step {self._last.version}"
        if trainer.stepping:
            return f"train step {trainer.version + 1}" + (" and a change of the trainer" * trainer.resizing)
        if trainer.publishing:
            return f"the publication of version {trainer.version}"
        if loading := [str(each.replica_id) for each in self._view.replicas.values() if each.loading]:
            return f"a weight load (replicas {', '.join(loading)})"
        return f"the rollouts of step {trainer.version + 1}"

    def close(self) -> None:
        """Erase the status line from the terminal."""
        self.is_closed = True
        self._clear()

    def _rewrite(self, text: str) -> None:
        # A line that wraps cannot be rewritten.
        text = text[: shutil.get_terminal_size((200, 0)).columns - 1]
        self._out.write("\r" + text.ljust(self._width))
        self._width = len(text)
        self._out.flush()
        progress.printed()

    def _clear(self) -> None:
        if self._terminal and self._width:
            self._out.write("\r" + " " * self._width + "\r")
            self._out.flush()
            self._width = 0
