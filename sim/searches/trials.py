"""Runs a search's simulations as the cells of a sweep.

Each is named after its settings, steps and seed, so a restarted search reuses finished simulations, even with
a larger budget.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from math import ceil
from pathlib import Path

from libra.config.reading.tree import Document
from libra.job.choices import choices_of
from libra.job.resolved import Resolved
from libra.record.reader import Run
from libra.workloads.synthetic import PresetWorkload
from sim.runner.extent import first_steps
from sim.runner.measuring import ESTIMATE, Measurement
from sim.runner.provenance import provenance
from sim.searches.measurements import Trial
from sim.searches.setups import with_settings
from sim.searches.simulations import Simulations, Wanted
from sim.sweeps.config import CELLS, SweepConfig
from sim.sweeps.execute import Backend, Output
from sim.sweeps.grid import Cell, Grid
from sim.sweeps.identity import Inputs
from sim.sweeps.opening import opened_sweep

ONLY_ARM = "as given"
"""The sweep variant name under which a search stores the settings that Libra chose for the job."""


@dataclass(frozen=True, slots=True)
class Trials:
    """A runner that simulates trials of one experiment and caches their results on disk.

    Attributes:
        on_trial: Called for each trial when it ends or is found in the cache.
        merged_turns: The number of turns to condense each trajectory to, for speed. 0 keeps all turns.
        scale: Simulate one in this many replicas, for speed.
    """

    document: Document
    given: Resolved
    output: Output
    inputs: Inputs
    backend: Callable[[Inputs], Backend]
    on_trial: Callable[[Trial, str], None]
    merged_turns: int = 0
    scale: int = 1
    _shared: Simulations | None = field(default=None, repr=False, compare=False)

    @property
    def is_rough(self) -> bool:
        """Whether the simulations only approximate the job."""
        return bool(self.merged_turns) or self.scale > 1

    def exact(self) -> "Trials":
        """Return a copy of the runner that simulates every turn on every replica."""
        return replace(self, merged_turns=0, scale=1)

    def recording_all(self) -> "Trials":
        """Return a copy of the runner whose new simulations record full tables as well as summaries."""
        return replace(self, output=replace(self.output, level="full"))

    def run(self, trials: Sequence[Trial]) -> list[Measurement]:
        """Simulate the unfinished trials and return every trial's measurement. May raise UserError."""
        simulations = self._shared or Simulations(self.output, self.inputs, self.backend)
        trials = list(map(self._as_run, trials))
        wanted: list[Wanted] = []
        for name, trial in {trial.name: trial for trial in trials}.items():
            if not simulations.has_ended(name):
                cell, keeps_tables = self.cell(trial), self.output.level == "full"
                wanted.append(Wanted(cell, cell.resolve(), keeps_tables, partial(self.on_trial, trial)))
        simulations.run(wanted)
        names = [trial.name for trial in trials]
        return [self._measurement(simulations.owner_of(name), simulations.error_of(name)) for name in names]

    def folder(self, trial: Trial) -> Path:
        """Return the directory of a trial's record, which equivalent trials share.

        It is named after the first of them that was requested.
        """
        name = self._as_run(trial).name
        return self.output.directory / CELLS / (self._shared.owner_of(name) if self._shared else name)

    def _as_run(self, trial: Trial) -> Trial:
        rough = {"sim.merged_turns": self.merged_turns} if self.merged_turns else {}
        rough |= {"sim.scale": self.scale} if self.scale > 1 else {}
        return replace(trial, settings=trial.settings | rough)

    def cell(self, trial: Trial) -> Cell:
        """Build the simulation config (sweep cell) for a trial.

        If the workload changes over the job (`drift`), a shorter run gets fewer prompts, so that it still
        sees the whole change.
        """
        experiment = self.given.experiment
        extent = first_steps(self.given, trial.num_steps) if trial.num_steps else ESTIMATE
        settings = {**trial.settings, **extent, "seed": trial.seed}
        workload, key = experiment.workload, "workload"
        if workload.kind == "environment":
            workload, key = workload.simulated, "workload.simulated"
        if trial.num_steps and isinstance(workload, PresetWorkload) and workload.drift is not None:
            if count := workload.num_prompts:
                settings[f"{key}.num_prompts"] = ceil(count * trial.num_steps / experiment.total_steps)
            if span := workload.drift.over_groups:
                settings[f"{key}.drift.over_groups"] = ceil(span * trial.num_steps / experiment.total_steps)
        document = with_settings(self.document, settings)
        return Cell(trial.name, {"setup": trial.label}, trial.seed, document)

    def _measurement(self, name: str, error: str) -> Measurement:
        return (
            Measurement({}, error)
            if error
            else Measurement.of(Run.open(self.output.directory / CELLS / name))
        )


@contextmanager
def opened_trials(
    directory: Path,
    document: Document,
    given: Resolved,
    backend: Callable[[Inputs], Backend],
    *,
    fresh: bool = False,
    on_trial: Callable[[Trial, str], None] = lambda trial, error: None,
    known_by: Document | None = None,
) -> Iterator[Trials]:
    """Open a search's simulation directory, and yield a runner that stores its results there.

    Args:
        fresh: Delete existing results instead of reusing or archiving them.
        known_by: The config before Libra filled in settings, for which its choices are cached.

    Raises:
        UserError: If the directory cannot be used.
    """
    cells = [Cell("next", {}, given.experiment.seed, document.copy())]
    grid = Grid(SweepConfig(seeds=1), {}, [], {}, cells, chosen={ONLY_ARM: choices_of(document)})
    with opened_sweep(
        directory, grid, known_by or document, provenance(), level="summary", fresh=fresh, is_search=True
    ) as output:
        inputs = Inputs.of([given])
        shared = Simulations(output, inputs, backend)
        yield Trials(document.copy(), given, output, inputs, backend, on_trial, _shared=shared)
