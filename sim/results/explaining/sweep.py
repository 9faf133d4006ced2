"""Explains why a sweep's variants differ, and warns about misleading results."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final, cast

from libra.core.errors import UserError
from libra.core.names import listed
from libra.job.findings.statement import PLACEMENT, placement_of
from libra.job.planning import configured_plan, plan_settings, problem_of, workload_sizes
from libra.job.policies.sections import section_key
from libra.job.resolved import Resolved
from libra.planner.search import SharedModel, best_shared, solve
from libra.planner.step_model import predict
from libra.record.frames import Frame
from libra.record.reader import Run
from libra.record.summary.text import describe_data
from libra.results.arguments import refuse
from libra.results.gpu_time import gpu_time_frame
from libra.results.run import RecordedRun
from sim.results.compared_sweep import JudgedSweep
from sim.results.data.conditions import (
    chosen_setup_warnings,
    mixed_cost_warnings,
)
from sim.results.data.job_differences import (
    NEVER_ACTED,
    JobDifference,
    job_difference,
    own_roles,
    same_outcome,
    stored_warnings,
    unused_settings,
)
from sim.results.data.stored_job import job_of
from sim.results.data.sweep import RunT
from sim.results.data.sweep_files import points_in_order
from sim.results.explaining import explanation
from sim.results.explaining.bottleneck import Bottleneck
from sim.results.explaining.explanation import cause
from sim.results.explaining.reruns import baseline, remembered, rerun, variant
from sim.results.judging import copies_warning, judge, work_warnings
from sim.results.labels import Arm, named
from sim.results.stats import PairedDifference

_MAX_LINES: Final = 8
_MAX_NAMES: Final = 3

_MIN_GAIN: Final = 0.1
"""The minimum relative gain, both predicted and simulated, for a GPU layout to count as better."""
_QUEUE: Final = "max_queue_length"
OPEN_SIZES: Final = {
    **dict.fromkeys(("train_tp_size", "train_pp_size", "train_dp_size", "train_ep_size"), 0),
    "train_cp_size": 1,
}
"""The trainer settings with which the planner may choose any parallel layout."""


class ExplainedSweep(JudgedSweep[RunT]):
    """A sweep result that adds explanations of differences, bottlenecks and warnings."""

    def cause(self, first: Arm, second: Arm) -> str:
        """Explain in one sentence where variant `second` saved or lost GPU time against `first`."""
        pairs = [(mine.summary, theirs.summary) for mine, theirs in self._runs_by_seed(first, second)]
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
        line = copies_warning(job_of(self._records(copied[0])[0]).workload)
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


def _difference_of(sweep: JudgedSweep[RecordedRun], row: PairedDifference) -> JobDifference | None:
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
        if found := _difference_of(sweep, row):
            baseline = name(row.axis, row.baseline_point)
            arms.setdefault((baseline, found), {})[name(row.axis, row.point)] = None
    return {key: list(names) for key, names in arms.items()}


def difference_lines(sweep: JudgedSweep[RecordedRun]) -> list[str]:
    """Return a line for each way in which the variants' configs differ from their baseline.

    Differences that involve both policies and other settings come first. Any beyond `_MAX_LINES` are only counted.
    """
    arms = arms_by_difference(sweep)
    lines: list[str] = []
    stated: set[tuple[str, str]] = set()
    for base, found in sorted(arms, key=lambda each: not each[1].is_mixed):
        is_repeated = found.base_placement and (base, found.base_placement) in stated
        shown = found.without_base_placement() if is_repeated else found
        lines.append(f"{_subject(arms[base, found])} from {base} {shown}")
        stated.add((base, found.base_placement))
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
    """Yield caveats for a comparison of two scheduling policies.

    There is a caveat if other settings differ too, and another if the variant won but the baseline is much faster on
    a different GPU layout.
    """
    found = _difference_of(sweep, row)
    if not (found and found.policies):
        return
    if found.is_mixed:
        keys = listed(each.partition(" (")[0] for each in found.settings[:_MAX_NAMES])
        yield f"The arms also differ in {keys}, so this is no comparison of policies alone."
    if row.verdict.startswith("better") and (better := better_layout(sweep.runs(row.points[0])[0].record)):
        placement, gain = better
        yield (
            f"The gain may not last on a better layout: {placement} gives the baseline "
            f"{100 * gain:.0f} % more throughput on one seed. To compare there, sweep the result of a search."
        )


def better_layout(run: Run) -> tuple[str, float] | None:
    """Return a much faster GPU layout's description and its relative throughput gain on the run's seed, or None.

    Only fixed, user-chosen layouts with a trainer are checked. The check is skipped if the cost model was
    fitted to a recorded run, or the workload's files are missing.
    """
    is_chosen = PLACEMENT in (run.manifest.get("job") or {}).get("chosen", ())
    is_fixed = job_of(run).train_gpus and not job_of(run).global_resource_planner.enabled
    if is_chosen or not is_fixed or not run.manifest.get("cost_methods"):
        return None
    try:
        found = remembered(run, "layout", lambda: _try_plan(run))
    except (UserError, OSError):
        return None
    return (found[0], found[1]) if found else None


def _try_plan(run: Run) -> list[Any]:
    """Simulate the planner's best GPU layout, and return [placement, relative gain], or [] unless much faster."""
    # Reading a result must not run user code, so substitute the default policies.
    common: dict[str, Any] = {section_key(role): {} for role in own_roles(run.config)}
    given = variant(run, common)
    if not (plan := _much_better_plan(given)):
        return []
    if plan["train_gpus"] == given.experiment.train_gpus and plan["colocate"] == given.experiment.colocate:
        # Only the placement is reported, so the gain must hold with the user's own trainer settings.
        plan = {key: value for key, value in plan.items() if not key.startswith("trainer.")}
    # A queue limit sized for many replicas would throttle a layout with fewer.
    if hasattr(given.policies["routing"].config, _QUEUE):
        plan[f"{section_key('routing')}.{_QUEUE}"] = given.experiment.max_concurrent_rollouts
    found = judge([(baseline(run, common), rerun(run, common | plan))])
    if not (found.is_gain and found.percent >= 100 * _MIN_GAIN):
        return []
    return [placement_of(variant(run, common | plan).tree()), found.percent / 100]


def _much_better_plan(resolved: Resolved) -> dict[str, Any]:
    """Return the settings of the planner's best disaggregated or colocated GPU layout.

    Returns {} unless the planner predicts a large gain over the current layout.
    """
    current = configured_plan(resolved.experiment)
    sizes = workload_sizes(resolved)
    problem = problem_of(resolved)
    assert current is not None
    if resolved.experiment.colocate:
        current_s = SharedModel(problem, sizes).predict(current).step_s
    else:
        current_s = predict(problem, current, sizes).step_s
    problem = replace(problem, trainer=replace(problem.trainer, **OPEN_SIZES))
    options: list[tuple[float, dict[str, Any]]] = [(current_s / (1 + _MIN_GAIN), {})]
    with suppress(UserError):  # No disaggregated layout fits.
        split = solve(problem, sizes)
        options.append((split.prediction.step_s, {"colocate": False, **plan_settings(split.plan)}))
    if shared := best_shared(problem, sizes):
        options.append((shared[1].step_s, {"colocate": True, **plan_settings(shared[0])}))
    return min(options, key=lambda each: each[0])[1]
