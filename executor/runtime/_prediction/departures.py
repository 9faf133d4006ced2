"""Names the stages that have become slow: against their prediction, other replicas, or their own first steps."""

from collections import defaultdict
from collections.abc import Mapping
from statistics import median_low
from typing import Final

from executor.runtime._prediction.prices import CLOSE, Tolerance
from executor.runtime._prediction.stages import GENERATION, SYNC, TRAINER, Stage

_STEPS: Final = 3
"""A stage is named once it was slow in so many steps in a row, which a compilation or one long call is not."""
_LEAST_FIRST, _MOST_FIRST = 2, 10
"""The first steps of a stage, to which its later ones are compared."""
_ABSENT_STEPS: Final = 10
"""A stage that has not run for so many steps, such as a retired replica, is slow no more."""
_SHARE: Final = 0.1
"""A delay of less than this share of a step is not worth a line."""


class Departures:
    """current: a sentence for each stage that is slow now, by its name."""

    def __init__(self) -> None:
        self.current: dict[str, str] = {}
        self._first: defaultdict[str, list[float]] = defaultdict(list)
        self._num_slow: defaultdict[str, int] = defaultdict(int)
        self._num_absent: dict[str, int] = {}

    def update(self, stages: Mapping[str, Stage], step_s: float) -> None:
        """Take in the stages of a step that took `step_s`."""
        stages = {name: stage for name, stage in stages.items() if stage.work}  # A skipped batch may be free.
        self._num_absent = {
            name: 0 if name in stages else self._num_absent.get(name, 0) + 1 for name in self.current
        }
        self.current = {
            name: text for name, text in self.current.items() if self._num_absent[name] < _ABSENT_STEPS
        }
        for name, stage in stages.items():
            reason = self._why_slow(name, stage, stages, step_s)
            self._num_slow[name] = self._num_slow[name] + 1 if reason else 0
            if not reason and len(self._first[name]) < _MOST_FIRST:
                self._first[name].append(stage.measured_s / stage.work)
            if self._num_slow[name] >= _STEPS:
                self.current[name] = reason
            else:
                self.current.pop(name, None)

    def sentences(self, replicas: set[str]) -> dict[str, str]:
        """Return what to say, by subject. If all of several replicas are slow, none of them is the cause."""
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
        if len(first := self._first[name]) >= _LEAST_FIRST:
            references.append(
                (stage.work * median_low(first), CLOSE, "it took {} for the same work at first")
            )
        count = len(stage.users)
        for expected_s, tolerance, words in references:
            delay_s = (stage.measured_s - expected_s) / count
            matters = delay_s > max(tolerance.least_s, _SHARE * step_s)
            if matters and stage.measured_s > tolerance.factor * expected_s:
                unit = "a step" if stage.kind in (TRAINER, SYNC) else "a trajectory"
                expected = words.format(f"{expected_s / count:,.2f} s")
                return f"takes {stage.measured_s / count:,.2f} s {unit}, where {expected}"
        return ""
