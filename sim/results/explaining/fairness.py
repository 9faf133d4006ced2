"""Reports how a sweep's variants differ in config, and whether the GPU layout skews a comparison."""

from collections.abc import Callable, Iterator
from typing import Final

from libra.core.names import listed
from libra.results.run import RecordedRun
from sim.results.compared_sweep import JudgedSweep
from sim.results.data.job_differences import JobDifference, job_difference
from sim.results.explaining.layout import better_layout
from sim.results.labels import named
from sim.results.stats import PairedDifference

_MAX_LINES: Final = 8
_MAX_NAMES: Final = 3


def difference_of(sweep: JudgedSweep[RecordedRun], row: PairedDifference) -> JobDifference | None:
    """Return how the configs of two compared variants differ, or None if either has no record."""
    base, arm = (sweep.runs(point) for point in row.points)
    return job_difference(base[0].record.config, arm[0].record.config) if base and arm else None


def arms_by_difference(
    sweep: JudgedSweep[RecordedRun], name: Callable[[str, str], str] = named
) -> dict[tuple[str, JobDifference], list[str]]:
    """Group a sweep's variants by their baseline and by how their config differs from it.

    `name` formats an axis and its value as a label.
    """
    arms: dict[tuple[str, JobDifference], dict[str, None]] = {}
    for row in sweep.differences():
        if found := difference_of(sweep, row):
            baseline = name(row.axis, row.baseline_point)
            arms.setdefault((baseline, found), {})[name(row.axis, row.point)] = None
    return {key: list(names) for key, names in arms.items()}


def difference_lines(sweep: JudgedSweep[RecordedRun]) -> list[str]:
    """Return a line for each way in which the variants' configs differ from their baseline.

    Differences that involve both policies and other settings come first.
    """
    arms = arms_by_difference(sweep)
    lines: list[str] = []
    stated: set[tuple[str, str]] = set()
    for baseline, found in sorted(arms, key=lambda each: not each[1].is_mixed):
        is_repeated = found.base_placement and (baseline, found.base_placement) in stated
        shown = found.without_base_placement() if is_repeated else found
        lines.append(f"{_subject(arms[baseline, found])} from {baseline} {shown}")
        stated.add((baseline, found.base_placement))
    if num_more := len(lines[_MAX_LINES:]):
        return [
            *lines[:_MAX_LINES],
            f"{num_more} more arms differ in other ways; sweep.frame has their settings",
        ]
    return lines


def _subject(names: list[str]) -> str:
    if len(names) > _MAX_NAMES:
        return f"{names[0]} and {len(names) - 1} more differ"
    return f"{listed(names)} differ{'s' * (len(names) == 1)}"


def reservations(sweep: JudgedSweep[RecordedRun], row: PairedDifference) -> Iterator[str]:
    """Yield caveats for a comparison of policies.

    One applies if other settings differ too. Another applies if the variant won, but the baseline is much
    faster on a different GPU layout.
    """
    found = difference_of(sweep, row)
    if not (found and found.policies):
        return
    if found.is_mixed:
        keys = listed(each.partition(" (")[0] for each in found.settings[:_MAX_NAMES])
        yield f"The arms also differ in {keys}, so this is no comparison of policies alone."
    if row.verdict.startswith("better") and (better := better_layout(sweep.runs(row.points[0])[0].record)):
        yield (
            f"The gain may not last on a better layout: {better.placement} gives the baseline "
            f"{100 * better.gain:.0f} % more throughput on one seed. To compare there, sweep the result of a search."
        )
