"""Explains why a sweep's variants differ, and warns about misleading results."""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, cast

from libra.record.frames import Frame
from libra.record.reader import Run
from libra.record.summary.data_text import describe_data
from libra.results.arguments import refuse
from libra.results.gpu_time import gpu_time_frame
from sim.results.compared_sweep import JudgedSweep
from sim.results.data.conditions import (
    chosen_setup_warnings,
    mixed_cost_warnings,
    setting,
)
from sim.results.data.sweep import RunT
from sim.results.data.sweep_files import points_in_order
from sim.results.data.unused import NEVER_ACTED, same_outcome, stored_warnings, unused_settings
from sim.results.explaining import explanation
from sim.results.explaining.bottleneck import Bottleneck
from sim.results.explaining.cause import cause
from sim.results.naming import Arm
from sim.results.verdicts import copies_warning
from sim.results.work import work_warnings


class ExplainedSweep(JudgedSweep[RunT]):
    """A sweep result that adds explanations of differences, bottlenecks and warnings."""

    def cause(self, first: Arm, second: Arm) -> str:
        """Explain in one sentence where variant `second` saved or lost GPU time against `first`."""
        mine, theirs = (self._arms.get(self._arm_key(point), {}) for point in (first, second))
        pairs = [(run.summary, theirs[seed].summary) for seed, run in mine.items() if seed in theirs]
        return cause(pairs, self.file.metric)

    @property
    def warnings(self) -> list[str]:
        """Warnings of misleading results, such as dropped work, exhausted prompts or mixed cost models."""
        arms: dict[str, list[str]] = {}
        for key, runs in self._arms.items():
            seeds = list(runs.values())
            own = [*unused_settings(seeds), *stored_warnings(seeds), *seeds[0].host.get("warnings", [])]
            for line in (*work_warnings(list(self._work[key].values())), *own):
                arms.setdefault(line, []).append(", ".join(map("=".join, zip(self.axes, key, strict=True))))
        lines = [
            line if len(names) == len(self._arms) else f"{_abbreviate_names(names)}: {line}"
            for line, names in arms.items()
        ]
        runs = self._records()
        mixed = [*mixed_cost_warnings(runs), *chosen_setup_warnings(runs), *_mixed_file_warnings(runs)]
        return [*mixed, *self._copies_warnings(), *self._arm_warnings(), *lines]

    def _copies_warnings(self) -> list[str]:
        """Return a warning if different seeds gave identical runs.

        The warning names the affected variants, unless all are affected.
        """
        pairs = [row.points for row in self.differences()] or [(each, each) for each in self.file.points()]
        copied = [arm for baseline, arm in pairs if self.seeds_are_copies(baseline, arm)]
        if not copied:
            return []
        line = copies_warning(setting(self._records(copied[0])[0], "workload", {}))
        names = [", ".join(map("=".join, arm.items())) for arm in copied]
        return [line if len(copied) == len(pairs) else f"{_abbreviate_names(names)}: {line}"]

    def _arm_warnings(self) -> Iterator[str]:
        """Yield a warning for each variant with different training data or the baseline's exact results."""
        for row in self.differences():
            baseline, arm = (", ".join(map("=".join, point.items())) for point in row.points)
            pairs = self._pairs(*row.points)
            if row.data_difference:
                yield f"{arm} trains on other data than {baseline}: {row.data_difference}"
            elif pairs and all(same_outcome(first.metrics, second.metrics) for first, second in pairs):
                yield f"{arm} {NEVER_ACTED}: its times and tokens on every seed are those of {baseline}"

    def training_data(self, point: Arm | None = None) -> str:
        """Describe a variant's training data in one line, or return "" without a trainer.

        Axes omitted from `point` default to the baseline, or else to their first value.
        """
        return describe_data([run.summary for run in self._records(self.complete_point(point))])

    def bottleneck(self, point: Arm | None = None) -> Bottleneck | None:
        """Return the bottleneck of a variant, from its mean metrics over seeds.

        Axes omitted from `point` default to the baseline, or else to their first value.
        """
        return explanation.mean_bottleneck(self._records(self.complete_point(point)))

    def gpu_time(self, points: Sequence[Arm] | Arm | None = None) -> Frame:
        """Return mean GPU seconds, with a row per variant (all by default) and a column per activity."""
        arms: list[Any] = points_in_order(self.file, self.axis) if points is None else [points]
        if isinstance(points, Iterable) and not isinstance(points, str | Mapping):
            arms = list(cast(Iterable[Any], points))
        if not arms:
            refuse("points", points, "give at least one arm, or none for all")
        return gpu_time_frame({self.arm_name(point): self._records(point) for point in arms})


def _mixed_file_warnings(runs: Sequence[Run]) -> list[str]:
    """Return a warning for each input file that changed during the sweep.

    Only files that a policy opens itself can differ between finished runs.
    """
    contents = {entry for run in runs for entry in run.host.get("files", {}).items()}
    counts = Counter(path for path, _ in sorted(contents))
    return [
        f"{path} changed while the sweep ran, so its cells are not comparable; run it again"
        for path, count in counts.items()
        if count > 1
    ]


def _abbreviate_names(names: Sequence[str]) -> str:
    return names[0] + (f" and {len(names) - 1} more" if len(names) > 1 else "")
