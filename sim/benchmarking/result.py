"""Benchmark results, with their tables, plots and report."""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from math import nan
from pathlib import Path
from typing import Any, Final, Literal, cast

import numpy as np
import pandas as pd
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from libra.core.asynchrony import in_words
from libra.core.errors import UserError
from libra.core.names import nearest_names
from libra.record.frames import Frame
from libra.record.reader import Run
from libra.results.arguments import refuse
from libra.results.plots.steps import plot_steps
from libra.results.plots.style import house_style
from libra.system.tables.writing import frame_csv_bytes
from sim.benchmarking import text
from sim.benchmarking.plot import plot_ratios
from sim.benchmarking.suite import BASELINE, DEFAULTS, Scenario
from sim.benchmarking.text import THROUGHPUT, Ratio, are_same_runs, paired_ratio
from sim.results.data.job_differences import NEVER_ACTED
from sim.results.judging import benchmark_distortion, discarded_share
from sim.results.labels import name_of
from sim.results.report import page
from sim.results.report.parts import Picture, explanation, render, write_page
from sim.results.report_folder import report_folder
from sim.results.text import joined, markup, paragraphs

BOUND: Final = "bound_tokens_per_s"
AVERAGED: Final = [
    "num_trained",
    "num_dropped",
    "num_trained_prompts",
    "num_discarded_prompts",
    "length_bias",
    "staleness_mean",
    "step_length_spread",
    "order_spread",
    "order_tail",
    BOUND,
    "train_busy_share",
]
_UNEVEN: Final = 1.2
"""A method's training steps count as uneven if their max/min ratio of mean sample length exceeds the
baseline's by this factor. The same limit applies to `order_spread`, which detects sorted prompts.
"""
_SHORTER_TAILS: Final = 1.03
"""A prompt order counts as sorted by length if it shortens the steps' longest trajectories by more than this
factor.
"""


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of one scheduling method in one benchmark scenario.

    Attributes:
        runs: The metrics on the method's best GPU layout, by seed.
        causes: Why any simulations were rejected or failed.
        broken_rule: The rule violations on the first measured seed that has any.
        warnings: (layout and seed, message) pairs from all runs.
        changes_setup: Whether the method changed a GPU layout that the scenario fixes.
        files: The files that the runs read.
        job: A text description of the job on the best layout.
        record: A function that opens the run on the first measured seed.
    """

    method: str
    scenario: Scenario
    is_oracle: bool
    status: Literal["finished", "failed", "refused"]
    setup: str = ""
    runs: Frame = field(default_factory=pd.DataFrame)
    causes: Sequence[str] = ()
    broken_rule: str = ""
    never_acted: Sequence[str] = ()
    warnings: Sequence[tuple[str, str]] = ()
    changes_setup: bool = False
    files: Sequence[str] = ()
    job: Sequence[str] = ()
    record: Callable[[], Run] | None = None


@dataclass(frozen=True, slots=True)
class Entry:
    """The user's scheduling method in a benchmark, and the extra runs that make its comparison fair.

    *Switches* are speedup settings that work with any policy, such as streaming training.

    Attributes:
        matched: The name of the method's rerun with the best reference method's switches, or "" if none was
            needed.
        switches: The switches added for that rerun, by scenario.
        differences: How the method still differs from the best reference, by scenario.
        control: The name of the run of the default policies with all of the method's switches, or "" if it
            has none.
    """

    name: str
    matched: str = ""
    switches: Mapping[str, Mapping[str, Any]] = field(default_factory=dict[str, Mapping[str, Any]])
    differences: Mapping[str, str] = field(default_factory=dict[str, str])
    control: str = ""

    @property
    def names(self) -> list[str]:
        """The table labels of the user's method: first any rerun with added speedup settings, then the original.

        The rerun comes first because it is the fair comparison.
        """
        return [name for name in (self.matched, self.name) if name]


class BenchmarkResult:
    """Each method's throughput in each benchmark scenario, and whether it altered the training data.

    If you benchmarked your own method, `entry` is its name, and printing the result shows only what concerns
    that method. `details` shows everything.
    """

    def __init__(
        self,
        outcomes: Sequence[Outcome],
        entry: str,
        directory: Path,
        notes: Sequence[str] = (),
        *,
        is_own_job: bool = False,
        ties: Collection[tuple[str, str, str]] = (),
        about: Entry | None = None,
    ) -> None:
        self._own = about or Entry(entry)
        self._ties = ties
        self._is_own_job = is_own_job
        self._outcomes, self.entry, self.directory, self._about = outcomes, entry, directory, notes
        self._scenarios = list(dict.fromkeys(each.scenario.name for each in outcomes))
        self._runs = {
            (each.method, each.scenario.name): each.runs for each in outcomes if each.status == "finished"
        }

    @cached_property
    def frame(self) -> Frame:
        """A table with one row per method and scenario, averaged over the measured seeds.

        Its columns include:

        - `speedup`: Trained output tokens per second relative to the `sync` baseline, with a paired 95 %
          confidence interval in `speedup_low` and `speedup_high`.
        - `untrained`: The fraction of samples never trained on. Dropped samples count even if they were replaced.
        - `distortion`: How much the training data was altered: `untrained` plus the absolute `length_bias`.
        - `status`: `finished`, `failed`, or `refused` by the scenario.
        - `verdict`: `highest` for the scenario's fastest method, and `tied`, `undecided` or `lost` for those
          compared with it. It is `not ranked` after a rule violation, and empty for other methods.
        - `cause`, `broken_rule`, `never_acted`, `warnings`: Failures, rule violations, features that had no
          effect, and warnings, one per line.
        - `is_ranked`: Whether the method kept the rules in every scenario.
        - `track`: The group of scenarios that are ranked together, by placement and staleness bound.
        - `changes_setup`: Whether the method chose its own replicas or trainer in a scenario that fixes them, which
          excludes it from comparisons.
        - `bound_share`: Throughput as a fraction of the upper bound for any method on the same scenario and
          seed. It is NaN for a method that is not compared.
        - `is_sorted`: Whether the prompts' start order followed their lengths, which counts as altered data.
        - `train_share`: The fraction of the makespan in which the trainer computed.
        - `caveats`: Other possible explanations of the speedup, one per line.
        """
        frame = pd.DataFrame([self._row(each) for each in self._outcomes])
        frame["is_ranked"] = ~frame["method"].isin(
            [each.method for each in self._outcomes if each.broken_rule]
        )
        fair = _comparable(frame)
        shares = [self._bound_share(*key) for key in zip(fair["method"], fair["scenario"], strict=True)]
        frame["bound_share"] = pd.Series(shares, fair.index, dtype=float)
        highest = _fastest_by_scenario(frame)
        frame["verdict"] = [
            self._verdict(row, highest.get(row["scenario"])) for row in frame.to_dict("records")
        ]
        return frame

    def _row(self, outcome: Outcome) -> dict[str, Any]:
        means = outcome.runs.reindex(columns=AVERAGED).mean()
        untrained = _untrained_fraction(means.to_dict(), outcome.scenario)
        distortion, is_undistorted = benchmark_distortion(means["length_bias"], untrained)
        ratio = self._ratio(outcome.method, {outcome.scenario.name: BASELINE}) or Ratio(
            nan, nan, nan, "undecided"
        )
        return {
            "method": outcome.method,
            "scenario": outcome.scenario.name,
            "status": outcome.status,
            "setup": outcome.setup,
            "speedup": ratio.mean,
            THROUGHPUT: _geometric_mean(outcome.runs[THROUGHPUT]) if len(outcome.runs) else nan,
            "length_bias": means["length_bias"],
            "untrained": untrained,
            "distortion": distortion,
            "is_undistorted": is_undistorted and not (outcome.broken_rule or _is_sorted(outcome)),
            "is_oracle": outcome.is_oracle,
            "cause": "\n".join(outcome.causes),
            "speedup_low": ratio.low,
            "speedup_high": ratio.high,
            "staleness_mean": means["staleness_mean"],
            "step_length_spread": means["step_length_spread"],
            "broken_rule": outcome.broken_rule,
            "never_acted": "\n".join([*outcome.never_acted, *self._same_as_defaults(outcome)]),
            "warnings": "\n".join(dict.fromkeys(line for _, line in outcome.warnings)),
            "track": outcome.scenario.track,
            "changes_setup": outcome.changes_setup,
            "train_share": means["train_busy_share"],
            "caveats": "\n".join(self._caveats(outcome)),
            "is_sorted": _is_sorted(outcome),
        }

    def _bound_share(self, method: str, scenario: str) -> float:
        most = self._runs.get((BASELINE, scenario), pd.DataFrame()).reindex(columns=[BOUND])[BOUND]
        return _geometric_mean(self._runs[method, scenario][THROUGHPUT] / most)

    def _caveats(self, outcome: Outcome) -> Iterator[str]:
        """Yield caveats about anything other than scheduling that may have raised a method's throughput.

        These cover only behavior that the rules allow.
        """
        baselines = (each for each in self._outcomes if each.method == BASELINE)
        of_workload = {name for each in baselines for name in each.files}
        if files := [name for name in outcome.files if name not in of_workload]:
            yield f"a policy read {', '.join(files)}, which may tell it the lengths"
        both = outcome.runs, self._runs.get((BASELINE, outcome.scenario.name), pd.DataFrame())
        own, baseline = (runs.reindex(columns=AVERAGED)["step_length_spread"].mean() for runs in both)
        if _is_sorted(outcome):
            yield "it sorts prompts by length across steps, which changes what each step trains on"
        elif own > _UNEVEN * baseline:
            yield f"the steps differ more in length than {BASELINE}'s (see Spread), which may change what is learned"

    def _ratio(self, method: str, rivals: Mapping[str, str]) -> Ratio | None:
        """Return a method's throughput relative to other methods, or None unless all their runs finished.

        `rivals` maps each scenario to the method to compare with.
        """
        keys = [((method, scenario), (rival, scenario)) for scenario, rival in rivals.items()]
        if not all(own in self._runs and rival in self._runs for own, rival in keys):
            return None
        return paired_ratio([(self._runs[own], self._runs[rival]) for own, rival in keys])

    def _verdict(self, row: dict[Any, Any], highest: str | None) -> str:
        if not row["is_ranked"]:
            return "not ranked"
        if highest is None or row["is_oracle"] or row["changes_setup"] or not row["is_undistorted"]:
            return ""
        if (row["scenario"], *sorted([row["method"], highest])) in self._ties:
            return "tied"
        ratio = self._ratio(row["method"], {row["scenario"]: highest})
        return ratio.verdict if ratio and row["method"] != highest else "highest"

    def _same_as_defaults(self, outcome: Outcome) -> Iterator[str]:
        """Yield a message if a scheduling method had no effect, because its results equal a baseline's exactly."""
        control = [self._own.control] if outcome.method in self._own.names else []
        for rival in (BASELINE, DEFAULTS, *control):
            if outcome.method == rival or outcome.status != "finished":
                return
            runs = self._runs.get((rival, outcome.scenario.name))
            if runs is not None and are_same_runs(outcome.runs, runs):
                yield f"it {NEVER_ACTED}, because its times and tokens on every seed are those of {rival}"
                return

    def over_best(self, method: str | type, rivals: Iterable[str] | None = None) -> pd.Series:
        """Return a method's throughput divided by that of its fastest competitor, per scenario.

        Competitors that altered the training data or the GPU layout are ignored. The ratio is NaN if the
        method broke a benchmark rule. Raises `UserError` for an unknown method.

        Args:
            rivals: The competitors. By default, all other methods except oracles and the `+ switches` reruns
                with added speedup settings. Your method never competes with itself by default.
        """
        frame = self.frame[self.frame["is_ranked"]]
        method = self._method(method)
        left_out = self._own.names if method in self._own.names else [self._own.matched]
        is_left_out = frame["method"].isin([*left_out, self._own.control])
        others = list(frame.loc[~frame["is_oracle"] & ~is_left_out, "method"])
        if rivals is not None:
            is_several = isinstance(rivals, Iterable) and not isinstance(rivals, str)
            others = [self._method(each) for each in (rivals if is_several else [rivals])]
        is_rival = frame["method"].isin(others) & (frame["method"] != method) & ~frame["changes_setup"]
        fair = frame[is_rival & frame["is_undistorted"]]
        own = frame[frame["method"] == method].set_index("scenario")["speedup"]
        return (own / fair.groupby("scenario")["speedup"].max()).reindex(self._scenarios)

    def _method(self, given: object) -> str:
        name, known = name_of(given) or type(given).__name__, list(self.frame["method"].unique())
        if name not in known:
            raise UserError(f"{name}: is not in this table; {nearest_names(name, known)}")
        return name

    def _tables(self) -> Iterator[text.Table]:
        yield from self._overviews(self.frame)
        yield from text.details(self.frame, with_throughput=self._is_own_job)

    def _overviews(self, frame: Frame) -> Iterator[text.Table]:
        for track, part in frame.groupby("track", sort=False):
            baseline = dict.fromkeys(part["scenario"], BASELINE)
            means = {method: self._ratio(method, baseline) for method in part["method"].unique()}
            known = {name: mean for name, mean in means.items() if mean}
            with_age = any(
                each.scenario.batches_ahead for each in self._outcomes if each.scenario.track == track
            )
            yield from text.overviews(str(track), part, known, with_age=with_age)

    def _notes(self) -> list[str]:
        return [
            *text.LEGEND,
            self._sample_line(),
            *self._remarks(self.frame),
            *self._about,
            *self._own_job_lines(),
            *self._conclusions(),
        ]

    def _sample_line(self) -> str:
        return text.sample_line(list({each.scenario.name: each.scenario for each in self._outcomes}.values()))

    def _remarks(self, frame: Frame) -> list[str]:
        outcomes = [each for each in self._outcomes if each.method in set(frame["method"])]
        warnings = [
            (each.method, f"{each.scenario.name} ({place})", line)
            for each in sorted(outcomes, key=lambda each: each.method != self.entry)
            for place, line in each.warnings
        ]
        return [*text.remarks(frame), *text.caveat_lines(frame), *text.warning_lines(warnings)]

    def _main_rows(self) -> Frame:
        """Return the summary table's rows: the user's method, the best references and the baselines.

        The references and baselines are chosen separately in each track.
        """
        parts: list[Frame] = []
        for _, track in self.frame.groupby("track", sort=False):
            own = [*self._own.names, self._own.control]
            names = dict.fromkeys([*own, *self._best_references(track).values(), DEFAULTS, BASELINE])
            parts += [track[track["method"] == name] for name in names]
        return pd.concat(parts)

    def _main_tables(self) -> Iterator[text.Table]:
        rows = self._main_rows()
        has_finished = (self.entry, self._scenarios[0]) in self._runs
        if len(self._scenarios) > 1 or not has_finished:
            return self._overviews(rows)
        return text.details(rows, with_throughput=self._is_own_job, is_ordered=True)

    def _main_notes(self) -> list[str]:
        own = self.frame[self.frame["method"].isin(self._own.names)]
        legend = [*text.short_legend(self._main_rows()), self._sample_line()]
        return [*legend, *self._remarks(own), *self._own_job_lines(), *self._about, text.MORE]

    def _own_job_lines(self) -> Iterator[str]:
        """If the user supplied the job, yield a line describing each scenario, then the fastest method overall.

        Speedups do not reveal the overall winner, because they are only comparable within a scenario.
        """
        if not self._is_own_job:
            return
        for each in self._outcomes:
            if each.method == BASELINE and each.job:
                yield f"In {each.scenario.name}, {BASELINE} ran this {'; '.join(each.job)}"
        if len(fair := _comparable(self.frame).dropna(subset=THROUGHPUT)):
            best = fair.loc[fair[THROUGHPUT].idxmax()]
            yield (
                f"The fastest of all is {best['method']} in {best['scenario']} ({best['setup']}), with "
                f"{best[THROUGHPUT]:,.0f} tokens/s."
            )

    def _best_references(self, track: Frame) -> dict[str, str]:
        """Return each scenario's fastest built-in method, among those that can be compared fairly."""
        return _fastest_by_scenario(track[~track["method"].isin([*self._own.names, self._own.control])])

    def _conclusions(self) -> list[str]:
        """Return sentences on how the user's method ranks, and how it differs from the best reference methods."""
        tracks = [part for _, part in self.frame.groupby("track", sort=False)]
        verdicts = [
            line for track in tracks for name in self._own.names for line in self._verdict_on(name, track)
        ]
        own = self._own
        return [
            *verdicts,
            *text.entry_lines(own.names, own.switches, own.differences, self._best_references(self.frame)),
        ]

    def _verdict_on(self, entry: str, track: Frame) -> Iterator[str]:
        """Yield sentences that compare a user's method with the default policies and the best reference methods.

        `track` contains the rows of scenarios that are ranked together. Nothing is yielded unless the method
        can be compared in all of them.
        """
        scenarios = track["scenario"].unique()
        is_repeat = entry == self._own.matched and self._own.switches.keys().isdisjoint(scenarios)
        if is_repeat or (ratios := self.over_best(entry).reindex(scenarios)).isna().any():
            return
        own, rivals = track[track["method"] == entry], self._best_references(track)
        lead = f"{in_words(track['track'].iloc[0]).capitalize()}: "
        is_controlled = entry == self._own.names[0] or self._own.switches.keys().isdisjoint(scenarios)
        added = self._ratio(entry, dict.fromkeys(scenarios, self._own.control)) if is_controlled else None
        if added:
            yield (
                f"{lead}{entry} has {added.mean:.2f} times the throughput of the default policies with the same "
                f"switches (95 % interval: {text.interval(added.low, added.high)}){text.ending(own, added)}"
            )
        if mean := self._ratio(entry, rivals):
            ending = text.ending(own, mean)
            if added and added.verdict != "won" and mean.verdict == "won":
                ending = ", but it has not been shown to add anything to its switches."
            worst = f", and {ratios.min():.2f} in {ratios.idxmin()}, its worst scenario"
            yield (
                f"{lead}{entry} has {mean.mean:.2f} times the throughput of "
                f"the best reference on the same data ({', '.join(dict.fromkeys(rivals.values()))})"
                f"{' in the geometric mean' * (len(scenarios) > 1)} (95 % interval: "
                f"{text.interval(mean.low, mean.high)}){worst * (len(scenarios) > 1)}{ending}"
            )

    def details(self) -> str:
        """Return the full results as text: every method in every scenario, with all notes and warnings."""
        return joined(*map(text.aligned, self._tables()), self._notes())

    def _details_html(self) -> str:
        return "".join(markup(head, rows) for head, *rows in self._tables()) + paragraphs(self._notes())

    def __repr__(self) -> str:
        if not self.entry:
            return self.details()
        return joined(self._conclusions(), *map(text.aligned, self._main_tables()), self._main_notes())

    def _repr_html_(self) -> str:
        if not self.entry:
            return self._details_html()
        tables = "".join(markup(head, rows) for head, *rows in self._main_tables())
        return paragraphs(self._conclusions()) + tables + paragraphs(self._main_notes())

    def plot(self, *, ax: Axes | Sequence[Axes] | None = None) -> Figure:
        """Plot each method's speedup and confidence interval, with one panel per scenario.

        Methods that altered the training data are marked. Yours have their own colour and bold names.
        """
        return plot_ratios(self.frame, ax, self._own.names)

    def plot_steps(
        self,
        method: str | type | None = None,
        scenario: str | None = None,
        *,
        against: str | type = BASELINE,
        window_s: tuple[float, float] | None = None,
        ax: Axes | Sequence[Axes] | None = None,
    ) -> Figure:
        """Plot the training steps of two methods on one seed, like `SweepResult.plot_steps`.

        By default, your method is compared with `sync` in the first scenario. If you gave no method, the fastest is
        used. A reference method with precomputed results is simulated on demand.
        """
        scenario = self._scenarios[0] if scenario is None else scenario
        if not isinstance(cast(object, scenario), str) or scenario not in self._scenarios:
            refuse("scenario", scenario, f"give one of {', '.join(self._scenarios)}")
        methods = [
            self._method(against),
            self._method(self._featured(scenario) if method is None else method),
        ]
        return plot_steps(self._records(methods, scenario), window_s=window_s, ax=ax)

    @house_style
    def report(self, out: str | Path | None = None) -> Path:
        """Write `report.html` into `out`, by default the result's folder, and return its path.

        The report compares your method (the fastest, if you gave none) with the `sync` baseline in each scenario.
        """
        folder = report_folder(out, self.directory, "benchmark")
        files = {"tables/benchmark.csv": frame_csv_bytes(self.frame)}
        caption = "Each method's throughput over that of the best synchronous setup."
        sections = [render(Picture("benchmark", caption, self.plot()), files), self._details_html()]
        for scenario in self._scenarios:
            methods = [
                each for each in (BASELINE, self._featured(scenario)) if (each, scenario) in self._runs
            ]
            parts = explanation(self._records(methods, scenario), files, f"_{scenario}")
            sections.append(page.section(f"Steps in {scenario}", *parts))
        return write_page(folder, page.page("Benchmark", sections), files)

    def _featured(self, scenario: str) -> str:
        return self.entry or _fastest_by_scenario(self.frame).get(scenario, BASELINE)

    def _records(self, methods: Sequence[str], scenario: str) -> dict[str, Run]:
        outcomes = {each.method: each for each in self._outcomes if each.scenario.name == scenario}
        records: dict[str, Run] = {}
        for each in map(outcomes.__getitem__, methods):
            if each.record is None:
                raise UserError(f"{each.method}: has no run in {scenario}, where it is {each.status}")
            records[f"{each.method} on {each.setup}"] = each.record()
        return records


def best_references(outcomes: Sequence[Outcome]) -> list[Outcome]:
    """Return each scenario's fastest outcome, ignoring oracles and methods with an unfair advantage."""
    best = _fastest_by_scenario(BenchmarkResult(outcomes, "", Path()).frame)
    return [each for each in outcomes if best.get(each.scenario.name) == each.method]


def _is_sorted(outcome: Outcome) -> bool:
    means = outcome.runs.reindex(columns=AVERAGED).mean()
    return bool(means["order_spread"] > _UNEVEN or means["order_tail"] > _SHORTER_TAILS)


def _comparable(frame: Frame) -> Frame:
    """Return the result rows of the methods that can be compared fairly.

    This excludes oracles, and methods that broke a rule, altered the training data or changed the GPU layout.
    """
    return frame[frame["is_ranked"] & frame["is_undistorted"] & ~frame["is_oracle"] & ~frame["changes_setup"]]


def _fastest_by_scenario(frame: Frame) -> dict[str, str]:
    """Return each scenario's fastest method, among those that can be compared fairly."""
    fair = _comparable(frame)
    best = fair.loc[fair.groupby("scenario")[THROUGHPUT].idxmax()]
    return dict(zip(best["scenario"], best["method"], strict=True))


def _untrained_fraction(means: Mapping[str, float], scenario: Scenario) -> float:
    """Return the fraction of samples that were never trained on.

    Dropped samples count even if replaced, since resampling avoids the longest samples.
    """
    missing = 1 - means["num_trained"] / scenario.num_trajectories
    dropped = means["num_dropped"] / (means["num_dropped"] + means["num_trained"])
    return max(missing, dropped, discarded_share([means]))


def _geometric_mean(values: pd.Series) -> float:
    """Return the geometric mean, or NaN if any value is missing."""
    return float(np.exp(np.log(values.to_numpy(float)).mean()))
