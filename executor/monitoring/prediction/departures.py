"""Detects pipeline stages that are slow compared with predictions, other replicas or their first steps."""

from collections import defaultdict
from collections.abc import Mapping
from statistics import median_low
from typing import Final

from executor.monitoring.prediction.predicted_times import CLOSE, Tolerance
from executor.monitoring.prediction.stages import GENERATION, SYNC, TRAINER, Stage

_STEPS: Final = 3
"""The consecutive slow steps before a stage is reported, which rules out a compilation or one long call."""
_MIN_BASELINE_STEPS, _MAX_BASELINE_STEPS = 2, 10
"""The minimum and maximum number of early steps that form a stage's baseline."""
_ABSENT_STEPS: Final = 10
"""The number of steps after which an inactive stage, such as a retired replica, stops counting as slow."""
_MIN_DELAY_FRACTION: Final = 0.1
"""The smallest delay worth reporting, as a fraction of the step time."""


class Departures:
    """A detector of persistently slow pipeline stages.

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
