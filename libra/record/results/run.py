# pyright: standard
"""The tables, metrics and plots of one record."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any, get_args

import pandas as pd
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from libra.record._moves import moves
from libra.record._summary.sources import BY_SOURCE, by_source
from libra.record.frames import Frame
from libra.record.reader import Run
from libra.record.results._arguments import check_window, folder_of, refuse
from libra.record.results._gpu_time import gpu_time_frame, gpu_time_unit
from libra.record.results._plots.gantt import Colour, plot_gantt
from libra.record.results._plots.gpu_time import plot_gpu_time
from libra.record.results._plots.latency import plot_latency_cdf, turn_latencies
from libra.record.results._plots.pools import plot_pools
from libra.record.results._plots.steps import plot_steps
from libra.record.results._plots.utilisation import outages, plot_utilisation, weight_loads
from libra.record.results._steps import decisions, stragglers


class RecordedRun:
    """What the results of `sim.run` and `executor.run` have in common. Tables are read when they are asked for.

    `turns`, `trajectories`, `train_steps`, `replicas` and `plans` are the frames of `libra.record.schema`; they and
    the plots raise UserError for a run that was recorded as a summary only. Opening raises UserError for a
    directory that is no run.
    """

    def __init__(self, run_dir: Path | str) -> None:
        self.record = Run.open(folder_of("run_dir", run_dir))

    @property
    def directory(self) -> Path:
        """Where the run lies."""
        return self.record.directory

    @property
    def manifest(self) -> dict[str, Any]:
        """Configuration, seed, commit, package versions: `libra.record.manifest`."""
        return self.record.manifest

    @property
    def is_full(self) -> bool:
        """Whether the run has its tables."""
        return self.manifest.get("level") == "full"

    @property
    def name(self) -> str:
        """Name of the experiment, else of the directory."""
        return str(self.manifest.get("config", {}).get("name") or self.directory.name)

    @property
    def turns(self) -> Frame:
        """One row per turn and attempt."""
        return self.record.turns

    @property
    def trajectories(self) -> Frame:
        """One row per trajectory."""
        return self.record.trajectories

    @property
    def train_steps(self) -> Frame:
        """One row per optimizer step."""
        return self.record.train_steps

    @property
    def replicas(self) -> Frame:
        """One row per replica."""
        return self.record.replicas

    @property
    def plans(self) -> Frame:
        """One row per search for a plan."""
        return self.record.plans

    @property
    def loads(self) -> Frame:
        """Weight loads: replica_id, started_s, finished_s."""
        return weight_loads(self.record.events)

    @property
    def outages(self) -> Frame:
        """When replicas were down: replica_id, started_s, finished_s."""
        return outages(self.record.events)

    @property
    def stragglers(self) -> Frame:
        """One row per train step, with the trajectory of its batch that finished last."""
        return stragglers(self.trajectories, self.train_steps)

    @property
    def moves(self) -> Frame:
        """One row per change of replica: t_s, trajectory_id, source, target, and the policy with its reason."""
        return moves(self.record.actions)

    @property
    def decisions(self) -> Frame:
        """How often each policy took each action for each reason. Records before 0.4 name no policy."""
        return decisions(self.record.actions)

    @property
    def summary(self) -> pd.Series:
        """The figures of the run by metric name (`libra.record._summary.metrics.METRICS`), in their units."""
        return pd.Series(self.record.summary, name=self.name, dtype="float64")

    @property
    def sources(self) -> Frame:
        """One row per data source, with its shares, staleness, drops, length and reward; empty for a single one."""
        columns = {metric: by_source(self.record.summary, metric) for metric in BY_SOURCE}
        return pd.DataFrame(columns, dtype="float64").rename_axis("data_source")

    def gpu_time(self) -> Frame:
        """One row of GPU seconds, with a column for each thing that they were spent on."""
        return gpu_time_frame({self.name: [self.record]})

    def plot_gpu_time(self, *, ax: Axes | None = None) -> Figure:
        """`gpu_time` as a stacked bar."""
        frame = self.gpu_time()
        return plot_gpu_time(frame, *gpu_time_unit(frame), ax=ax)

    def plot_gantt(
        self, *, colour: Colour = "age", window_s: tuple[float, float] | None = None, ax: Axes | None = None
    ) -> Figure:
        """Turns by replica over time."""
        if not isinstance(colour, str) or colour not in get_args(Colour):
            refuse("colour", colour, f"give {' or '.join(map(repr, get_args(Colour)))}")
        check_window(window_s)
        return plot_gantt(
            self.turns,
            self.trajectories,
            self.replicas,
            self.train_steps,
            self.loads,
            colour=colour,
            window_s=window_s,
            ax=ax,
        )

    def plot_steps(self, *, window_s: tuple[float, float] | None = None, ax: Axes | None = None) -> Figure:
        """Each replica's load over time, the trainer's work, and each step's straggler with its moves."""
        return plot_steps({self.name: self.record}, window_s=window_s, ax=ax)

    def plot_utilisation(self, *, ax: Axes | Sequence[Axes] | None = None) -> Figure:
        """Use of the GPUs of each TP degree over time."""
        return plot_utilisation(self.turns, self.replicas, self.loads, self.outages, ax=ax)

    def plot_pools(self, *, ax: Axes | None = None) -> Figure:
        """Who has the GPUs over time."""
        return plot_pools(self.record.pools, self.record.plans, self.record.end_s, ax=ax)

    def plot_latency_cdf(self, *, ax: Axes | None = None) -> Figure:
        """Distribution of turn latency, by TP degree and of all turns."""
        parts = {"all turns": turn_latencies(self.turns)}
        degrees = self.turns.groupby("tp", sort=True)
        if degrees.ngroups > 1:
            parts |= {f"TP {tp}": turn_latencies(part) for tp, part in degrees}
        return plot_latency_cdf(parts, ax=ax)
