# pyright: standard
"""The tables, metrics and plots of one recorded run.

pandas and the plots are imported when they are used, because they take as long to load as a small run to simulate.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, get_args

from libra.record.frames import Frame, moves
from libra.record.reader import Run
from libra.results.arguments import Colour, check_window, folder_of, refuse
from libra.results.gpu_time import gpu_time_frame
from libra.results.sources import source_columns
from libra.results.steps import decisions, outages, stragglers, weight_loads

if TYPE_CHECKING:
    import pandas as pd
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure


class RecordedRun:
    """The tables, metrics and plots of a recorded run, common to `sim.run` and `executor.run` results.

    Tables are loaded on demand. `libra.record.schema` defines the columns of `turns`, `trajectories`,
    `train_steps`, `replicas` and `plans`. These tables and most plots raise `UserError` for a summary-only record.

    Raises:
        UserError: If `run_dir` does not contain a run.
    """

    def __init__(self, run_dir: Path | str) -> None:
        self.record = Run.open(folder_of("run_dir", run_dir))

    @property
    def directory(self) -> Path:
        """The directory that contains the run's record."""
        return self.record.directory

    @property
    def manifest(self) -> dict[str, Any]:
        """The run's config, seed, commit and package versions (see `libra.record.manifest`)."""
        return self.record.manifest

    @property
    def is_full(self) -> bool:
        """Whether the run was recorded with full tables, and not only a summary."""
        return self.record.is_full

    @property
    def name(self) -> str:
        """The experiment's name from the config, or else the directory's name."""
        return str(self.manifest.get("config", {}).get("name") or self.directory.name)

    @property
    def turns(self) -> Frame:
        """A table with one row for each attempt at a generation turn."""
        return self.record.turns

    @property
    def trajectories(self) -> Frame:
        """A table with one row per trajectory."""
        return self.record.trajectories

    @property
    def train_steps(self) -> Frame:
        """A table with one row per optimizer step."""
        return self.record.train_steps

    @property
    def replicas(self) -> Frame:
        """A table with one row per rollout replica."""
        return self.record.replicas

    @property
    def plans(self) -> Frame:
        """A table with one row for each time the planner searched for a new GPU allocation."""
        return self.record.plans

    @property
    def loads(self) -> Frame:
        """A table of the replicas' weight loads, with columns `replica_id`, `started_s` and `finished_s`."""
        return weight_loads(self.record.event_times)

    @property
    def outages(self) -> Frame:
        """A table of replica downtime, with columns `replica_id`, `started_s` and `finished_s`."""
        return outages(self.record.event_times)

    @property
    def stragglers(self) -> Frame:
        """A table with one row per train step, describing the last trajectory of its batch to finish."""
        return stragglers(self.trajectories, self.train_steps)

    @property
    def moves(self) -> Frame:
        """A table with one row for each move of a trajectory to another replica.

        The columns are `t_s`, `trajectory_id`, `source`, `target`, and the responsible policy with its
        reason.
        """
        return moves(self.record.actions)

    @property
    def decisions(self) -> Frame:
        """A table of action counts by scheduling policy, action type and reason.

        The policy is empty if the record does not name it.
        """
        return decisions(self.record.actions)

    @property
    def summary(self) -> pd.Series:
        """The run's summary metrics by name, in the units of `libra.record.summary.definitions.METRICS`."""
        import pandas as pd

        return pd.Series(self.record.summary, name=self.name, dtype="float64")

    @property
    def sources(self) -> Frame:
        """A table of each data source's intended and trained share, staleness, drops, length and reward.

        Only a `kind: mix` workload has intended shares. For other kinds, a single data source gives an empty table.
        """
        import pandas as pd

        return pd.DataFrame(source_columns(self.record), dtype="float64").rename_axis("data_source")

    def plot_sources(self, *, ax: Axes | Sequence[Axes] | None = None) -> Figure:
        """Plot each data source's trained share, staleness, drops, length and reward as bars."""
        from libra.results.plots.sources import plot_sources

        return plot_sources(self.sources, ax=ax)

    def gpu_time(self) -> Frame:
        """Return a one-row table of GPU seconds, with a column for each activity."""
        return gpu_time_frame({self.name: [self.record]})

    def plot_gpu_time(self, *, ax: Axes | None = None) -> Figure:
        """Plot the run's GPU time by activity as a stacked bar."""
        from libra.results.plots.utilisation import plot_gpu_time

        return plot_gpu_time(self.gpu_time(), ax=ax)

    def plot_gantt(
        self, *, colour: Colour = "age", window_s: tuple[float, float] | None = None, ax: Axes | None = None
    ) -> Figure:
        """Plot a Gantt chart of the turns on each replica."""
        from libra.results.plots.gantt import plot_gantt

        if not isinstance(colour, str) or colour not in get_args(Colour):
            refuse("colour", colour, f"give {' or '.join(map(repr, get_args(Colour)))}")
        check_window(window_s)
        return plot_gantt(self.record, colour=colour, window_s=window_s, ax=ax)

    def plot_steps(self, *, window_s: tuple[float, float] | None = None, ax: Axes | None = None) -> Figure:
        """Plot a timeline of replica load, trainer activity and each step's last trajectory to finish.

        Migrations of trajectories between replicas are marked.
        """
        from libra.results.plots.steps import plot_steps

        return plot_steps({self.name: self.record}, window_s=window_s, ax=ax)

    def plot_utilisation(self, *, ax: Axes | Sequence[Axes] | None = None) -> Figure:
        """Plot rollout GPU utilisation over time for each TP size."""
        from libra.results.plots.utilisation import plot_utilisation

        return plot_utilisation(self.turns, self.replicas, self.loads, self.outages, ax=ax)

    def plot_pools(self, *, ax: Axes | None = None) -> Figure:
        """Plot the number of GPUs in each role, such as training or rollout, over time."""
        from libra.results.plots.utilisation import plot_pools

        return plot_pools(self.record.pools, self.record.plans, self.record.end_s, ax=ax)

    def plot_latency_cdf(self, *, ax: Axes | None = None) -> Figure:
        """Plot the CDF of turn latency, overall and for each TP size."""
        from libra.results.plots.latency import plot_latency_cdf, turn_latencies

        parts = {"all turns": turn_latencies(self.turns)}
        tp_sizes = self.turns.groupby("tp", sort=True)
        if tp_sizes.ngroups > 1:
            parts |= {f"TP {tp}": turn_latencies(part) for tp, part in tp_sizes}
        return plot_latency_cdf(parts, ax=ax)
