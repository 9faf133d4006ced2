"""`sim.benchmark`: runs the sweep of each method, and reuses its cells while their code and settings are the same."""

import warnings
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import quote

from libra.config._sources.arguments import Policy, plain, put_policies
from libra.config.document import Document
from libra.config.policies.sections import kind_key, section_key
from libra.config.resolve import hash_tree
from libra.config.unchecked import value_at
from libra.core.errors import UserError, worded_for_python
from libra.policies.registry import Role
from libra.record.frames import Frame
from libra.record.reader import Run
from libra.system._usercode.edits import reload_edited
from sim._benchmark import records, suite
from sim._benchmark.ratios import THROUGHPUT
from sim._benchmark.result import BenchmarkResult, Outcome
from sim._benchmark.suite import AXIS, BASELINE, MethodSweep, Scenario
from sim.results._progress import progress_bar
from sim.results.sweep import SweepResult
from sim.runner.provenance import Provenance, provenance
from sim.sweeps.config import CELLS
from sim.sweeps.execute import Backend, LocalProcesses, Output, run_cells, stored_results
from sim.sweeps.grid import Grid, entries_of, expand
from sim.sweeps.opening import opened_sweep


@worded_for_python()
def benchmark(
    policy: Policy | None = None,
    *,
    admission: Policy | None = None,
    planner: Policy | None = None,
    training: Policy | None = None,
    config: Any = None,
    set: Mapping[str, Any] | None = None,
    name: str | None = None,
    scenarios: Iterable[str] | None = None,
    references: Iterable[str] | None = None,
    seeds: int | Iterable[int] | None = None,
    out: str | Path = "runs/benchmark",
    jobs: int = 1,
    fresh: bool = False,
) -> BenchmarkResult:
    """Compare your method with the references on the fixed suite, by throughput and by distortion of the data.

    The policies and `config` are those of `run`. set: the method's other settings, such as `stream_training`. name:
    its row; by default the names of its policies. scenarios, references: only these; the baseline always runs.
    seeds: the reported ones, as a count or a list; by default the scenario's.
    out: where results are kept. Those of other code or settings are replaced, and with `fresh` all are.
    jobs: cells at a time.

    A method that fails in a scenario is shown as failed there, and one that does not make the scenario's updates
    is listed apart. Raises UserError if no scenario accepts it.
    """
    if not isinstance(jobs, int) or jobs < 1:
        raise UserError(f"jobs={jobs!r}: must be at least 1, as a whole number")
    reload_edited(policy, set, admission, planner, training)
    fixed, methods = suite.read_scenarios(), suite.read_references()
    known = fixed if seeds is None else suite.with_seeds(fixed, seeds)
    chosen = [known[each] for each in _some_of(list(known), scenarios, "scenario")]
    names = dict.fromkeys([BASELINE, *_some_of(list(methods), references, "reference")])
    roles: dict[Role, Policy | None] = {
        "routing": policy,
        "admission": admission,
        "planning": planner,
        "training": training,
    }
    settings, entry = _entry_of(roles, config, set, name)
    if entry in methods:
        raise UserError(f"{entry}: a reference has this name; give your method another")
    # The user's comes first, so that a mistake in it shows before the references run.
    todo = ({entry: settings} if entry else {}) | {each: methods[each] for each in names}
    folder, code = Path(out) / suite.SUITE.name, provenance(partial(warnings.warn, stacklevel=2))
    if known != fixed:  # A sweep has one list of seeds, and other seeds must not replace its results.
        folder /= f"seeds-{hash_tree([each.seeds for each in known.values()])[:8]}"
    outcomes: dict[str, list[Outcome]] = {}
    for method, own in todo.items():
        sweep = suite.sweep_of(method, own, known.values())
        grid = expand(sweep.document)
        directory = folder / ("entries" if method == entry else "references") / _folder_name(method)
        with _opened(directory, sweep, grid, code, fresh) as output:
            runner = _Runner(method, sweep, grid, output, LocalProcesses(jobs), retries=method == entry)
            outcomes[method] = list(runner.outcomes(chosen))
    order = [*names, entry] if entry else names
    return BenchmarkResult([each for method in order for each in outcomes[method]], entry, folder)


def _some_of(known: list[str], given: Iterable[str] | None, what: str) -> list[str]:
    if given is None:
        return known
    names = [given] if isinstance(given, str) else list(given)
    for name in names:
        if name not in known:
            raise UserError(f"{name}: the benchmark has no such {what}; it has {', '.join(known)}")
    if not names and what == "scenario":
        raise UserError(f"scenarios=: give at least one of {', '.join(known)}")
    return [name for name in known if name in names]


def _entry_of(
    roles: Mapping[Role, Policy | None], config: Any, overrides: Mapping[str, Any] | None, name: str | None
) -> tuple[dict[str, Any], str]:
    """Return the settings of the user's method and its name, which is empty if there is none."""
    if overrides is not None and not isinstance(overrides, Mapping):
        raise UserError(f"set=: give a mapping of key paths to values, not {overrides!r}")
    document = Document({})
    put_policies(document, roles, config)
    given: list[Role] = [role for role, policy in roles.items() if policy is not None]
    settings = {section_key(role): value_at(document, section_key(role)) for role in given}
    kinds = [str(settings[section_key(role)].get(kind_key(role), role)) for role in given]
    if "planning" in given:
        settings["global_resource_planner.enabled"] = True
    settings |= plain(overrides or {}, "set=")
    suite.check_method_keys(settings)
    if not settings:
        if name:
            raise UserError(f"{name}: has no policy and no setting; give one, or leave the name out")
        return {}, ""
    return settings, str(name or "+".join(kind.rpartition(":")[2] for kind in kinds) or "mine")


def _folder_name(method: str) -> str:
    return quote(method, safe="+").replace(".", "%2E")


@contextmanager
def _opened(
    directory: Path, sweep: MethodSweep, grid: Grid, code: Provenance, fresh: bool
) -> Iterator[Output]:
    """Resume the method's sweep, or replace it if anything that it was made from has changed."""

    def refuse_old_cells(warning: str) -> None:
        if warning not in grid.warnings:
            raise UserError(warning)

    arguments = (directory, grid, sweep.document, sweep.resolved, code)
    begin = partial(opened_sweep, *arguments, level="full", allow_code_change=False, warn=refuse_old_cells)
    with ExitStack() as stack:
        try:
            output = stack.enter_context(begin(fresh=fresh))
        except UserError:
            output = stack.enter_context(begin(fresh=True))
        yield output


class _Runner:
    """Runs the cells of one method that the table needs. retries: also those that failed in an earlier call."""

    def __init__(
        self, method: str, sweep: MethodSweep, grid: Grid, output: Output, backend: Backend, *, retries: bool
    ) -> None:
        self._method, self._sweep, self._output = method, sweep, output
        self._backend, self._retries = backend, retries
        self._cells = {(cell.point[AXIS], cell.seed): cell for cell in grid.cells}

    def outcomes(self, scenarios: Sequence[Scenario]) -> Iterator[Outcome]:
        """Try every setup on a scenario's first seed, and run the fastest on the others."""
        cases = self._sweep.cases
        tried = {
            each.name: [(case, each.seeds[0]) for case in cases if cases[case][0] == each.name]
            for each in scenarios
        }
        cells = self._run([key for keys in tried.values() for key in keys], "tuning")
        speeds = {name: cells.loc[keys, THROUGHPUT].dropna() for name, keys in tried.items()}
        best = {name: each.idxmax()[0] for name, each in speeds.items() if len(each)}
        reported = {
            each.name: [(best[each.name], seed) for seed in each.seeds[1:]]
            for each in scenarios
            if each.name in best
        }
        cells = self._run([key for keys in reported.values() for key in keys], "measuring")
        for each in scenarios:
            yield self._outcome(each, cells.loc[tried[each.name] + reported.get(each.name, [])])

    def _outcome(self, scenario: Scenario, cells: Frame) -> Outcome:
        """Judge the method by its cells in one scenario."""
        sweep = self._sweep
        is_oracle = any("foresight" in each.asks for each in entries_of(sweep.resolved))
        outcome = partial(Outcome, self._method, scenario, is_oracle)
        if scenario.name in sweep.refused:
            return outcome("refused", causes=[sweep.refused[scenario.name]])
        causes = list(sweep.lost[scenario.name])
        warned: list[tuple[str, str]] = []
        for (case, seed), row in cells.iterrows():
            place = f"{sweep.cases[case][1]}, seed {seed}"
            if row["status"] == "finished":
                warned += [(place, line) for line in records.all_warnings(self._record(case, seed))]
            else:
                causes.append(f"{place}: {row['error'] or 'cut off at sim.max_sim_s'}")
        reported = cells.drop(index=scenario.seeds[0], level="seed")
        if reported.empty or (reported["status"] != "finished").any():
            return outcome("failed", causes=causes, warnings=warned)
        case, runs = reported.index[0][0], reported.droplevel(AXIS)
        setup, resolved = sweep.cases[case][1], sweep.resolved[list(sweep.cases).index(case)]
        recorded = [self._record(case, seed) for seed in runs.index]
        broken = ("; ".join(records.broken_rules(run, scenario.setups[setup])) for run in recorded)
        return outcome(
            "finished",
            setup,
            runs.assign(step_length_spread=[records.step_length_spread(run) for run in recorded]),
            causes,
            broken_rule=next(filter(None, broken), ""),
            never_acted=list(records.idle_mechanisms(recorded, resolved)),
            warnings=warned,
        )

    def _record(self, case: str, seed: int) -> Run:
        return Run.open(self._output.directory / CELLS / self._cells[case, seed].name)

    def _run(self, keys: Sequence[tuple[str, int]], phase: str) -> Frame:
        """Run what is missing of these cells, and return all of the sweep's, by case and seed."""
        directory, cells = self._output.directory, [self._cells[key] for key in keys]
        stored = stored_results(directory, [cell.name for cell in cells])
        kept = {each.name for each in stored if not (each.error and self._retries)}
        if missing := [cell for cell in cells if cell.name not in kept]:
            with progress_bar("cell", total=len(missing), desc=f"{self._method}: {phase}", delay=0) as bar:
                run_cells(self._output, missing, self._backend, lambda _: bar.update())
        frame = SweepResult(directory).frame.set_index([AXIS, "seed"])
        is_untrained = (frame["status"] == "finished") & ~(frame[THROUGHPUT] > 0)
        frame.loc[is_untrained, ["status", "error", THROUGHPUT]] = ["failed", "it trained on nothing", None]
        return frame
