"""Reports each pipeline stage's measured and predicted time, and warns about slow stages.

The event loop only collects data, and a separate thread does the computation.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from statistics import median_low
from typing import Final

from executor.monitoring.stage_times import (
    CLOSE,
    GENERATION,
    KINDS,
    SYNC,
    TRAINER,
    PredictedTimes,
    Stage,
    StageTimer,
    Tolerance,
    TrainedGroup,
    TrainStep,
)
from executor.tasks.episodes import Episode
from libra.core.actions import Step
from libra.core.errors import UserError
from libra.job.resolved import Resolved

_FIRST_SHOWN: Final = (2, 5)
_PERIOD_STEPS: Final = 10

_STEPS: Final = 3
"""The consecutive slow steps before a stage is reported, which rules out a compilation or one long call."""
_MIN_BASELINE_STEPS, _MAX_BASELINE_STEPS = 2, 10
"""The minimum and maximum number of early steps that form a stage's baseline."""
_ABSENT_STEPS: Final = 10
"""The number of steps after which an inactive stage, such as a retired replica, stops counting as slow."""
_MIN_DELAY_FRACTION: Final = 0.1
"""The smallest delay worth reporting, as a fraction of the step time."""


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
        self._timer, self._departures = StageTimer(PredictedTimes(resolved)), Departures()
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


class Departures:
    """A detector of RL pipeline stages, such as generation or tool calls, that are persistently slow.

    Attributes:
        current: A description of each slow stage, by name.
    """

    def __init__(self) -> None:
        self.current: dict[str, str] = {}
        self._first: defaultdict[str, list[float]] = defaultdict(list)
        self._num_slow: defaultdict[str, int] = defaultdict(int)
        self._num_absent: dict[str, int] = {}

    def update(self, stages: Mapping[str, Stage], step_s: float) -> None:
        """Update the set of slow stages from a train step that took `step_s`."""
        # A skipped batch may have a predicted time of zero.
        stages = {name: stage for name, stage in stages.items() if stage.work}
        self._num_absent = {
            name: 0 if name in stages else self._num_absent.get(name, 0) + 1 for name in self.current
        }
        self.current = {
            name: text for name, text in self.current.items() if self._num_absent[name] < _ABSENT_STEPS
        }
        for name, stage in stages.items():
            reason = self._why_slow(name, stage, stages, step_s)
            self._num_slow[name] = self._num_slow[name] + 1 if reason else 0
            if not reason and len(self._first[name]) < _MAX_BASELINE_STEPS:
                self._first[name].append(stage.measured_s / stage.work)
            if self._num_slow[name] >= _STEPS:
                self.current[name] = reason
            else:
                self.current.pop(name, None)

    def sentences(self, replicas: set[str]) -> dict[str, str]:
        """Return a message for each slow pipeline stage, by name.

        If all rollout replicas are slow, they share one message, because no single replica is the cause.
        """
        found = {name: f"{name} {reason}" for name, reason in self.current.items()}
        if len(replicas) > 1 and replicas <= found.keys():
            others = {name: text for name, text in found.items() if name not in replicas}
            return others | {GENERATION: f"generation on every replica; {found[min(replicas)]}"}
        return found

    def _why_slow(self, name: str, stage: Stage, stages: Mapping[str, Stage], step_s: float) -> str:
        peers = [each for each in stages.values() if each is not stage and each.tp == stage.tp > 0]
        references: list[tuple[float, Tolerance, str]] = []
        if peers:
            peers_s = stage.work * median_low(each.measured_s / each.work for each in peers)
            references.append((peers_s, CLOSE, "the other replicas take {} for the same work"))
        references.append((stage.predicted_s, stage.tolerance, "{} are predicted"))
        if len(first := self._first[name]) >= _MIN_BASELINE_STEPS:
            references.append(
                (stage.work * median_low(first), CLOSE, "it took {} for the same work at first")
            )
        count = len(stage.users)
        for expected_s, tolerance, words in references:
            delay_s = (stage.measured_s - expected_s) / count
            matters = delay_s > max(tolerance.least_s, _MIN_DELAY_FRACTION * step_s)
            if matters and stage.measured_s > tolerance.factor * expected_s:
                unit = "a step" if stage.kind in (TRAINER, SYNC) else "a trajectory"
                expected = words.format(f"{expected_s / count:,.2f} s")
                return f"takes {stage.measured_s / count:,.2f} s {unit}, where {expected}"
        return ""
