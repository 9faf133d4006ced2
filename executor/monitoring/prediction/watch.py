"""Reports the measured and predicted time of each pipeline stage.

The event loop only collects data, and a separate thread does the computation.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from executor.monitoring.prediction.departures import Departures
from executor.monitoring.prediction.predicted_times import Prices, TrainedGroup
from executor.monitoring.prediction.stages import GENERATION, KINDS, Stage, StageTimer, TrainStep
from executor.tasks.episodes import Episode
from libra.core.errors import UserError
from libra.core.step import Step
from libra.job.resolved import Resolved

_FIRST_SHOWN: Final = (2, 5)
_PERIOD_STEPS: Final = 10


class PredictionWatch:
    """A monitor that compares each train step's timings with predictions, in a background thread.

    Args:
        show: Receives the lines to log.

    Attributes:
        lines: The last step's timings and slow stages, for `status`.
    """

    def __init__(self, resolved: Resolved, show: Callable[[str], None]) -> None:
        self.lines: list[str] = []
        self._show = show
        self._steps: list[Step] = []
        self._thread = ThreadPoolExecutor(1, "prediction")
        # Overlaps with engine and trainer startup.
        self._comparison = self._thread.submit(Comparison, resolved)
        self._last: asyncio.Future[tuple[list[str], list[str]]] | None = None
        self._has_failed = False

    def on_step(self, step: Step) -> None:
        """Buffer a controller step for the next comparison."""
        self._steps.append(step)

    def on_train_step(self, trained: TrainStep) -> None:
        """Start comparing measured and predicted times for the period since the previous train step."""
        steps, self._steps = self._steps, []
        if not self._has_failed:
            loop = asyncio.get_running_loop()
            self._last = loop.run_in_executor(
                self._thread, lambda: self._comparison.result().after(steps, trained)
            )
            self._last.add_done_callback(self._on_comparison_done)

    async def close(self) -> None:
        """Wait for the last comparison, then shut down the thread."""
        if self._last is not None:
            await asyncio.wait({self._last})
        self._thread.shutdown(wait=False)

    def _on_comparison_done(self, done: "asyncio.Future[tuple[list[str], list[str]]]") -> None:
        news: list[str] = []
        if (error := done.exception()) is None:
            self.lines, news = done.result()
        elif not self._has_failed:  # Training continues without predictions.
            self._has_failed = True
            self.lines = news = [f"no prediction: {error if isinstance(error, UserError) else repr(error)}"]
        for line in news:
            self._show(line)


class Comparison:
    """A step-by-step comparison of measured and predicted times over one run attempt.

    Raises UserError if the cost models do not support the job.
    """

    def __init__(self, resolved: Resolved) -> None:
        self._timer, self._departures = StageTimer(Prices(resolved)), Departures()
        self._num_steps, self._ended_s = 0, 0.0
        self._named: set[str] = set()

    def after(self, steps: Iterable[Step], trained: TrainStep) -> tuple[list[str], list[str]]:
        """Compare a train step's measured and predicted times.

        Return all lines of the timing report, and the subset to log now.
        """
        stages = self._timer.stages_of(steps, trained)
        self._departures.update(stages, trained.finished_s - self._ended_s)
        self._num_steps, self._ended_s = self._num_steps + 1, trained.finished_s
        replicas = {name for name, stage in stages.items() if stage.kind == GENERATION}
        slow = {subject: f"slow: {text}" for subject, text in self._departures.sentences(replicas).items()}
        new = [line for subject, line in slow.items() if subject not in self._named]
        self._named = set(slow)
        times = f"measured (predicted) up to step {trained.version}: {_times(list(stages.values()))}"
        is_due = new or self._num_steps in _FIRST_SHOWN or self._num_steps % _PERIOD_STEPS == 0
        return [times, *slow.values()], [times, *new] if is_due else []


def _times(stages: Sequence[Stage]) -> str:
    """Format the measured and predicted time of each kind of stage, per trajectory or per step."""
    parts: list[str] = []
    for kind in KINDS:
        own = [stage for stage in stages if stage.kind == kind]
        if count := len({user for stage in own for user in stage.users}):
            measured_s = sum(stage.measured_s for stage in own) / count
            predicted_s = sum(stage.predicted_s for stage in own) / count
            parts.append(f"{kind} {measured_s:,.2f} s ({predicted_s:,.2f} s)")
    return " | ".join(parts)


def groups_of(episodes: Sequence[Episode]) -> dict[int, TrainedGroup]:
    """Return each group's token counts and rewards, from which training time is predicted."""
    members: dict[int, list[Episode]] = {}
    for episode in episodes:
        members.setdefault(episode.group_id, []).append(episode)
    return {
        group_id: TrainedGroup(
            min(each.turns[0].start if each.turns else 0 for each in own),
            [sum(len(sequence.tokens) for sequence in each.sequences) for each in own],
            [each.reward for each in own],
        )
        for group_id, own in members.items()
    }
