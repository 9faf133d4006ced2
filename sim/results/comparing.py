"""Compares individual runs side by side, and reports differences in their config, length or data."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from math import isfinite, nan
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Final

import pandas as pd

from libra.config.reading.tree import Document, copied
from libra.core.presenting import warning_lines
from libra.job.sources.env_table import TASKS, VARIABLES
from libra.migrations.tree import value_of
from libra.record.reader import Run
from libra.record.summary.metrics import METRICS
from libra.record.summary.text import is_estimate
from libra.workloads.environment import EnvironmentWorkload
from sim.results.data.conditions import job_statement, sample_line, setup_parts
from sim.results.data.job_differences import job_difference, other_settings
from sim.results.data.stored_job import job_of
from sim.results.explaining.explanation import cause
from sim.results.explaining.summary import wrapped
from sim.results.judging import LENGTH_TOLERANCE, Work, unequal_work
from sim.results.labels import LEADING, change_in_words, label, leading_first, number
from sim.results.report_folder import report_folder
from sim.results.text import fit_columns, markup, paragraphs

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

_SETUP_KEYS: Final = (
    "train_gpus",
    "colocate",
    "batch_size",
    "n_samples",
    "max_head_offpolicyness",
    "max_batches_ahead",
)
_DATA_PATH: Final = f"{TASKS}.data_path"
_MORE: Final = "more: details() or .loc[metric] in Python, --details in a command"


class Comparison(pd.DataFrame):
    """A data frame that compares all metrics across runs.

    The printed form is a summary: the main metrics, warnings, and why the runs' throughput differs.
    """

    _metadata: ClassVar[list[str]] = ["warnings", "_conclusions", "_runs", "_jobs"]  # pyright: ignore[reportIncompatibleVariableOverride]
    warnings: list[str]
    _conclusions: list[str]
    _runs: Mapping[str, Run]
    _jobs: list[str]

    def plot_steps(
        self, *, window_s: tuple[float, float] | None = None, ax: Axes | Sequence[Axes] | None = None
    ) -> Figure:
        """Plot each run's replica load, trainer activity and stragglers over time, on shared scales."""
        from libra.results.plots.steps import plot_steps

        return plot_steps(self._runs, window_s=window_s, ax=ax)

    def report(self, out: str | Path | None = None) -> Path:
        """Write `report.html` into `out`, by default `runs/comparison-report`, and return its path."""
        from sim.results.report import page, parts

        folder = report_folder(out, None, "comparison")
        files: dict[str, bytes] = {}
        sections = [self._repr_html_(), page.section("Steps", *parts.explanation(self._runs, files))]
        html = page.page(" and ".join(map(str, self._runs)), sections)
        return parts.write_page(folder, html, files)

    def details(self) -> str:
        """Return the full table of metrics as text."""
        return self.to_string()

    def _rows(self) -> list[list[str]]:
        values = self.loc[self.index.isin(LEADING)].select_dtypes("number").dropna(how="all")
        rows = [[label(str(metric)).text, *map(number, row)] for metric, row in values.iterrows()]
        return [["metric", *map(str, values.columns)], *rows]

    def _notes(self) -> list[str]:
        return [
            sample_line(list(self._runs.values())),
            *self._jobs,
            _MORE,
            *warning_lines(self.warnings),
        ]

    def __repr__(self) -> str:
        rows = self._rows()
        table = fit_columns(rows, left=1, keep=len(rows[0]))
        return "\n".join([*table, *wrapped(self._notes()), "", *wrapped(self._conclusions)]).rstrip()

    def _repr_html_(self) -> str:
        head, *rows = self._rows()
        return markup(head, rows) + paragraphs([*self._notes(), *self._conclusions])


def comparison_of(runs: Mapping[str, Run], base: str) -> Comparison:
    """Build a table of metrics by run, with each run's difference from the run `base` in percent."""
    order = leading_first(runs.values())
    columns = {name: pd.Series(run.summary, dtype="float64").reindex(order) for name, run in runs.items()}
    others = [name for name in runs if name != base]
    reference = columns[base].where(columns[base] != 0).abs()
    for name in others:
        columns[f"{name} against {base} [%]"] = 100 * (columns[name] - columns[base]) / reference
    found = Comparison(columns)
    found.insert(0, "unit", [METRICS[m].unit if m in METRICS else "" for m in order], allow_duplicates=True)
    unlike = {name: dict(_differences(runs[base], runs[name])) for name in others}
    found.warnings = [
        f"{name} differs from {base} in {kind}: {text}"
        for name in others
        for kind, text in unlike[name].items()
    ]
    found.warnings += [
        f"{name} is an estimate from {number(run.summary['num_train_steps'])} steps, so its makespan and counts are "
        "not those of its job"
        for name, run in runs.items()
        if is_estimate(run.summary)
    ]
    lines = (line for name in others for line in _conclusion(runs, base, name, unlike[name]))
    found._conclusions = list(lines)  # pyright: ignore[reportPrivateUsage]
    found._runs = {str(name): run for name, run in runs.items()}  # pyright: ignore[reportPrivateUsage]
    jobs = {
        name: job_difference(runs[base].config, _with_paths_of(runs[base], runs[name])) for name in others
    }
    found._jobs = [  # pyright: ignore[reportPrivateUsage]
        *job_statement([runs[base]])[:1],
        *(f"the job of {name} differs from that of {base} {each}" for name, each in jobs.items() if each),
    ]
    return found


def _conclusion(runs: Mapping[str, Run], base: str, name: str, unlike: Mapping[str, str]) -> list[str]:
    """Describe in sentences how the throughput of run `name` differs from that of run `base`, and why.

    Args:
        unlike: The runs' other differences, by category. No cause is given if their length or data differ.
    """
    first, second = runs[base].summary, runs[name].summary
    trains = all(each.get("trained_tokens_per_s", nan) > 0 for each in (first, second))
    metric = "trained_tokens_per_s" if trains else "output_tokens_per_s"
    if not first.get(metric, nan) > 0 or not isfinite(change := second.get(metric, nan) / first[metric] - 1):
        return []
    if not change:
        return [f"{name} and {base} have the same {label(metric).name}."]
    text = f"{name} {change_in_words(metric, f'{100 * abs(change):.1f} %', more=change > 0)} {base}"
    if kinds := [kind for kind in unlike if kind != "setup"]:
        return [f"{text}, but they differ in {' and '.join(kinds)}, so this is no comparison of speed."]
    return [f"{text} (one run each, so no interval and no verdict).", cause([(first, second)], metric)]


def _differences(base: Run, run: Run) -> Iterator[tuple[str, str]]:
    """Yield (category, description) pairs for how `run` differs from `base` in config, length or data."""
    found = {
        "setup": _describe_differences(_setup(base), _setup(run)),
        "length": _describe_differences(_length(base), _length(run)),
        "data": _data_differences(base, run),
    }
    yield from ((kind, "; ".join(texts)) for kind, texts in found.items() if texts)


def _describe_differences(base: Mapping[str, Any], own: Mapping[str, Any]) -> list[str]:
    """Describe the settings that differ between two runs.

    Only settings that both have are compared.
    """
    return [f"{key} {own[key]} against {base[key]}" for key in own if key in base and own[key] != base[key]]


def _setup(run: Run) -> dict[str, Any]:
    if "hardware_config" not in run.config:
        return {}
    gpus, model, _ = setup_parts(run)
    counts: Counter[str] = Counter()
    for each in sorted(job_of(run).heterogeneous_rollout.instances, key=lambda each: each.num_gpus):
        counts[str(each)] += each.count
    replicas = " + ".join(f"{count} x {layout}" for layout, count in counts.items())
    keys = {key: run.config[key] for key in _SETUP_KEYS if run.config.get(key) is not None}
    return {"GPUs": gpus, "model": model, "replicas": replicas, **keys}


def _length(run: Run) -> dict[str, str]:
    if is_estimate(run.summary):
        return {"work of": f"{number(job_of(run).total_steps)} train steps"}
    if steps := run.summary["num_train_steps"]:
        return {"work of": f"{number(steps)} train steps"}
    return {"work of": f"{number(run.summary['num_trajectories'])} trajectories"}


def _data_differences(base: Run, run: Run) -> list[str]:
    found: list[str] = []
    if _has_toy_tasks(base) != _has_toy_tasks(run):
        whose = "it" if _has_toy_tasks(run) else "the baseline"
        found.append(f"{whose} ran on generated toy tasks, because {_DATA_PATH} is not set")
    before, after = _response_tokens(base), _response_tokens(run)
    if abs(after - before) > LENGTH_TOLERANCE * before:
        found.append(f"samples of {after:,.0f} tokens on average against {before:,.0f}")
    if base.manifest.get("world") == run.manifest.get("world"):
        found += [
            f"the workload has {text}"
            for text in _describe_differences(_workload(base, base), _workload(run, base))[:1]
        ]
    return [*found, *filter(None, [unequal_work([(Work.of(base), Work.of(run))], "output_tokens_per_s")])]


def _workload(run: Run, base: Run) -> Mapping[str, Any]:
    if run.manifest.get("world") == "executor":
        return _task(run)
    workload: Mapping[str, Any] = _with_paths_of(base, run).get("workload", {})
    return workload.get("simulated") or workload


def _task(run: Run) -> Mapping[str, Any]:
    return workload.environment if isinstance(workload := job_of(run).workload, EnvironmentWorkload) else {}


def _with_paths_of(base: Run, run: Run) -> dict[str, Any]:
    """Return the run's config, in which a workload's file that `base` also reads is spelt as it is there."""
    own = Document(copied(run.config))
    for key, name in other_settings(run.config).items():
        theirs = value_of(base.config, key)
        is_file = key.startswith("workload.") and key.endswith("path") and name and theirs
        if is_file and _workload_file(run, name) == _workload_file(base, theirs):
            own.replace(key, theirs, "")
    return own.tree


def _workload_file(run: Run, name: str) -> Path:
    return Path(run.host.get("workload_folder", ""), name).resolve()


def _has_toy_tasks(run: Run) -> bool:
    """Return whether a real training job ran on generated toy tasks because no dataset was configured."""
    kinds = [row.workload for row in VARIABLES.values() if row.keys == _DATA_PATH]
    is_real = run.manifest.get("world") == "executor"
    return is_real and _task(run).get("kind") in kinds and not _task(run).get("data_path")


def _response_tokens(run: Run) -> float:
    """Return the mean output tokens of the trained samples, or of all trajectories if none was trained on."""
    trained = Work.of(run).metrics.get("trained_length_mean", nan)
    return trained if trained > 0 else run.summary["output_tokens"] / (run.summary["num_trajectories"] or nan)
