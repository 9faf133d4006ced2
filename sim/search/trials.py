"""Runs the simulations of a search as cells of a sweep. A cell's name follows from its settings, steps and seed, so
a search that is started again, even with a larger budget, finds what it has already simulated."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from math import ceil, nan
from pathlib import Path

from libra.config._sampling import sample_trace
from libra.config.document import Document
from libra.config.job._origins import choices_of
from libra.config.policies._earlier_rules import keep_earlier_rules
from libra.config.resolve import Resolved
from libra.record.directory import read_json
from libra.workloads.synthetic import PresetWorkload
from sim.runner.endings import cells_cut_off
from sim.runner.provenance import provenance
from sim.search._measurements import Measurement, Trial
from sim.search._measurements import throughput as throughput
from sim.search.setups import with_settings
from sim.sweeps._identity import began_in_file_order, began_under_earlier_rules
from sim.sweeps.config import SweepConfig
from sim.sweeps.execute import CELLS, Backend, CellResult, Output, is_finished, run_cells
from sim.sweeps.grid import Cell, Grid
from sim.sweeps.inputs import Inputs
from sim.sweeps.opening import opened_sweep

ONLY_ARM = "as given"
"""The name under which a search's folder keeps what Libra chose for its job."""


@dataclass(frozen=True, slots=True)
class Trials:
    """Runs trials of one experiment. on_trial: is called for each as it ends, or is found finished."""

    document: Document
    given: Resolved
    output: Output
    inputs: Inputs
    backend: Callable[[Inputs], Backend]
    on_trial: Callable[[Trial, str], None]

    def recording_all(self) -> "Trials":
        """Return the same trials, whose new cells keep their tables and not only their summaries."""
        return replace(self, output=replace(self.output, level="full"))

    def run(self, trials: Sequence[Trial]) -> list[Measurement]:
        """Simulate those that are not finished, and return the measurement of each. Raises UserError."""
        by_name, directory = {trial.name: trial for trial in trials}, self.output.directory
        errors: dict[str, str] = {}

        def on_result(result: CellResult) -> None:
            errors[result.name] = result.error
            self.on_trial(by_name[result.name], result.error)

        cells: list[Cell] = []
        for name, trial in by_name.items():
            if is_finished(directory, name):
                self.on_trial(trial, "")
            else:
                cells.append(self.cell(trial))
        if cells:
            now = Inputs.of([cell.resolve() for cell in cells])
            backend = self.backend(Inputs({**now.digests, **self.inputs.digests}))
            run_cells(self.output, cells, backend, on_result)
        return [self._measurement(trial.name, errors.get(trial.name, "")) for trial in trials]

    def cell(self, trial: Trial) -> Cell:
        """The trial's experiment. A shorter run gets fewer prompts, so that it still sees the whole of a drift."""
        experiment = self.given.experiment
        settings = {**trial.settings, "total_steps": trial.num_steps, "seed": trial.seed}
        workload, key = experiment.workload, "workload"
        if workload.kind == "environment":
            workload, key = workload.simulated, "workload.simulated"
        if isinstance(workload, PresetWorkload) and workload.drift is not None:
            settings[f"{key}.num_prompts"] = ceil(
                workload.num_prompts * trial.num_steps / experiment.total_steps
            )
            if span := workload.drift.over_groups:
                settings[f"{key}.drift.over_groups"] = ceil(span * trial.num_steps / experiment.total_steps)
        document = with_settings(self.document, settings)
        if began_under_earlier_rules(self.output.directory):
            keep_earlier_rules(document)
        return Cell(trial.name, {"setup": trial.label}, trial.seed, document)

    def _measurement(self, name: str, error: str) -> Measurement:
        folder = self.output.directory / CELLS / name
        if error:
            return Measurement({}, error)
        if cells_cut_off([folder]):
            return Measurement({}, "the run was cut off at sim.max_sim_s; raise it")
        summary = read_json(folder / "summary.json")
        metrics = {key: nan if value is None else float(value) for key, value in summary.items()}
        return Measurement(metrics, warnings=tuple(read_json(folder / "manifest.json").get("warnings", ())))


@contextmanager
def opened_trials(
    directory: Path,
    document: Document,
    given: Resolved,
    backend: Callable[[Inputs], Backend],
    *,
    fresh: bool = False,
    allow_code_change: bool = False,
    on_trial: Callable[[Trial, str], None] = lambda trial, error: None,
    warn: Callable[[str], None] = lambda warning: None,
    known_by: Document | None = None,
) -> Iterator[Trials]:
    """Begin, resume or replace the trials in `directory`. Raises UserError.

    known_by: the experiment before Libra completed it, if it did.
    """
    # The cells are not known in advance. One that never finishes keeps other code from resuming unasked.
    cells = [Cell("next", {}, given.experiment.seed, document.copy())]
    grid = Grid(SweepConfig(), {}, [], {}, cells, chosen={ONLY_ARM: choices_of(document)})
    with opened_sweep(
        directory,
        grid,
        known_by or document,
        [given],
        provenance(),
        level="summary",
        fresh=fresh,
        allow_code_change=allow_code_change,
        warn=warn,
    ) as output:
        sampled = document.copy()
        if not began_in_file_order(directory):
            sample_trace(sampled)
        yield Trials(sampled, given, output, Inputs.of([given]), backend, on_trial)
