"""Runs a search's simulations as the cells of a sweep, and caches their results on disk.

Each simulation is named after its settings, steps and seed, so a restarted search reuses the finished ones, even
with a larger budget. Equivalent configs share one simulation.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from math import ceil
from pathlib import Path
from typing import Final

from libra.config.reading.tree import Document
from libra.job.choices import choices_of
from libra.job.resolved import Resolved, hash_tree
from libra.policies.routing.load_balance import LoadBalanceConfig
from libra.record.reader import Run
from libra.workloads.synthetic import PresetWorkload
from sim.backend.config import simulated_workload
from sim.runner.estimating import expected_steps
from sim.runner.extent import first_steps
from sim.runner.measuring import ESTIMATE, Measurement
from sim.runner.provenance import provenance
from sim.searches.batching import in_next_batch
from sim.searches.measurements import Trial
from sim.searches.setups import with_settings
from sim.sweeps.config import CELLS, SweepConfig
from sim.sweeps.execute import Backend, CellResult, Output, is_finished, run_cells
from sim.sweeps.grid import Cell, Grid
from sim.sweeps.identity import Inputs
from sim.sweeps.opening import opened_sweep

_MERGED_SPEEDUP: Final = 5
"""The approximate speedup from merging turns, used only to order a batch."""

ONLY_ARM = "as given"
"""The sweep variant name under which a search stores the settings that Libra chose for the job."""


@dataclass(frozen=True, slots=True)
class Wanted:
    """A request to run one simulation (a sweep cell) for a search.

    Attributes:
        resolved: The resolved config.
        keeps_tables: Whether to record full tables as well as the summary.
        on_end: Called with the error, or an empty string, once the result is known.
    """

    cell: Cell
    resolved: Resolved
    keeps_tables: bool
    on_end: Callable[[str], None]


class Simulations:
    """Runs and tracks the simulations in one directory. Equivalent jobs share a single result."""

    def __init__(self, output: Output, inputs: Inputs, backend: Callable[[Inputs], Backend]) -> None:
        self._output, self._inputs, self._backend = output, inputs, backend
        self._by_job: dict[tuple[str, bool], str] = {}
        self._owners: dict[str, str] = {}
        self._errors: dict[str, str] = {}

    def run(self, wanted: Sequence[Wanted]) -> None:
        """Run the unfinished simulations, batched with those from other parts of the search.

        Raises:
            UserError: If the backend itself fails.
        """
        in_next_batch(self._run_batch, wanted)

    def has_ended(self, name: str) -> bool:
        """Return whether the named simulation has finished or failed."""
        return self._owner_of(name) in self._errors

    def folder_of(self, name: str) -> Path:
        """Return the directory of the named simulation's run record."""
        return self._output.directory / CELLS / self._owner_of(name)

    def measurement_of(self, name: str) -> Measurement:
        """Return the metrics or the error of the named simulation, which must have ended."""
        error = self._errors[self._owner_of(name)]
        return Measurement({}, error) if error else Measurement.of(Run.open(self.folder_of(name)))

    def _owner_of(self, name: str) -> str:
        """Return the name under which a simulation's result is stored: `name`, or an equivalent simulation's."""
        return self._owners.get(name, name)

    def _run_batch(self, wanted: Sequence[Wanted]) -> None:
        waiting: dict[str, list[Wanted]] = {}
        for each in wanted:
            owner = self._owners[each.cell.name] = self._owner(each)
            waiting.setdefault(owner, []).append(each)

        def on_result(result: CellResult) -> None:
            self._errors[result.name] = result.error
            for each in waiting.pop(result.name):
                each.on_end(result.error)

        for name in list(waiting):
            if name in self._errors or is_finished(self._output.directory, name):
                on_result(CellResult(name, self._errors.get(name, "")))
        if not waiting:
            return
        # Run the longest first, so that no worker starts a long one while the others go idle.
        missing = sorted((each[0] for each in waiting.values()), key=_cost, reverse=True)
        full = frozenset(name for name, asked in waiting.items() if any(each.keeps_tables for each in asked))
        now = Inputs.of([each.resolved for each in missing])
        backend = self._backend(Inputs({**now.digests, **self._inputs.digests}))
        run_cells(replace(self._output, full_cells=full), [each.cell for each in missing], backend, on_result)
        for name in list(waiting):  # Another process has finished these in the meantime.
            on_result(CellResult(name))

    def _owner(self, wanted: Wanted) -> str:
        name, job = wanted.cell.name, _job_hash(wanted.resolved)
        first = self._by_job.setdefault((job, wanted.keeps_tables), name)
        self._by_job.setdefault((job, False), first)
        return name if is_finished(self._output.directory, name) else first


def _job_hash(resolved: Resolved) -> str:
    """Hash a config for deduplication, ignoring differences that cannot affect the simulation."""
    experiment, tree = resolved.experiment, resolved.tree()
    if experiment.colocate and not experiment.dedicated_replicas and experiment.cost.sync.mode == "host":
        tree["cost"]["sync"]["mode"] = "direct"  # Both hand weights over in GPU memory.
    if type(router := resolved.policies["routing"].config) is LoadBalanceConfig:
        limit = min(router.max_queue_length, experiment.max_concurrent_rollouts)
        tree["heterogeneous_rollout"]["scheduling"]["max_queue_length"] = limit
    return hash_tree(tree)


def _cost(wanted: Wanted) -> float:
    config, experiment = wanted.resolved.private["sim"], wanted.resolved.experiment
    num_steps = expected_steps(wanted.resolved) if config.estimate else experiment.total_steps
    return num_steps * (1 if config.merged_turns else _MERGED_SPEEDUP) / config.scale


@dataclass(frozen=True, slots=True)
class Trials:
    """A runner that simulates trials of one experiment and caches their results on disk.

    Attributes:
        simulations: The cache of results, which all copies of this runner share.
        on_trial: Called with a trial and its error (or "") when the trial ends or is first found in the cache.
        merged_turns: The most turns to condense each trajectory to, for speed. 0 keeps all turns.
        scale: Simulate one in this many replicas, for speed.
    """

    document: Document
    given: Resolved
    output: Output
    simulations: Simulations
    on_trial: Callable[[Trial, str], None]
    merged_turns: int = 0
    scale: int = 1

    @property
    def is_rough(self) -> bool:
        """Whether the simulations approximate the job, by merging turns or by running only some of the replicas."""
        return bool(self.merged_turns) or self.scale > 1

    def exact(self) -> "Trials":
        """Return a copy of the runner that simulates every turn on every replica."""
        return replace(self, merged_turns=0, scale=1)

    def recording_all(self) -> "Trials":
        """Return a copy of the runner whose new simulations record full tables as well as summaries."""
        return replace(self, output=replace(self.output, level="full"))

    def run(self, trials: Sequence[Trial]) -> list[Measurement]:
        """Simulate the unfinished trials and return every trial's measurement. May raise UserError."""
        trials = list(map(self._as_run, trials))
        wanted: list[Wanted] = []
        for name, trial in {trial.name: trial for trial in trials}.items():
            if not self.simulations.has_ended(name):
                cell, keeps_tables = self.cell(trial), self.output.level == "full"
                wanted.append(Wanted(cell, cell.resolve(), keeps_tables, partial(self.on_trial, trial)))
        self.simulations.run(wanted)
        return [self.simulations.measurement_of(trial.name) for trial in trials]

    def folder(self, trial: Trial) -> Path:
        """Return the directory of a trial's run record, which may be named after an earlier, equivalent trial."""
        return self.simulations.folder_of(self._as_run(trial).name)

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
        workload, key = simulated_workload(experiment)
        if trial.num_steps and isinstance(workload, PresetWorkload) and workload.drift is not None:
            if count := workload.num_prompts:
                settings[f"{key}.num_prompts"] = ceil(count * trial.num_steps / experiment.total_steps)
            if span := workload.drift.over_groups:
                settings[f"{key}.drift.over_groups"] = ceil(span * trial.num_steps / experiment.total_steps)
        document = with_settings(self.document, settings)
        return Cell(trial.name, {"setup": trial.label}, trial.seed, document)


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
        known_by: The user's original config, which is the cache key of the settings that Libra filled in.

    Raises:
        UserError: If the directory cannot be used.
    """
    cells = [Cell("next", {}, given.experiment.seed, document.copy())]
    grid = Grid(SweepConfig(seeds=1), {}, [], {}, cells, chosen={ONLY_ARM: choices_of(document)})
    with opened_sweep(
        directory, grid, known_by or document, provenance(), level="summary", fresh=fresh, is_search=True
    ) as output:
        simulations = Simulations(output, Inputs.of([given]), backend)
        yield Trials(document.copy(), given, output, simulations, on_trial)
