"""Stores the benchmark's precomputed reference results, checks that they reproduce here, and formats citations."""

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import fields, replace
from math import log
from pathlib import Path
from typing import Any, Final, cast

import pandas as pd

from libra import __version__
from libra.core.findings import Finding
from libra.core.presenting import say
from libra.job.resolved import hash_tree
from libra.record.reader import Run
from libra.system import atomic
from sim.benchmarking import suite
from sim.benchmarking.result import AVERAGED, Outcome
from sim.benchmarking.runner import Simulations
from sim.benchmarking.suite import BASELINE, DEFAULTS, Scenario
from sim.benchmarking.text import COMPARED, THROUGHPUT, are_same_runs
from sim.runner.provenance import provenance

_UNSTORED_FIELDS: Final = ("method", "scenario", "runs", "record")
_CODE: Final = "code_hash"


def file() -> Path:
    """Return the path of the reference methods' precomputed results."""
    return suite.SUITE / "references.json"


def read(scenarios: Sequence[Scenario]) -> dict[str, list[Outcome]]:
    """Load the precomputed results of each reference method that has up-to-date ones for all given scenarios."""
    stored, references = _stored(), suite.references_for(scenarios)
    found: dict[str, list[Outcome]] = {}
    for method in references:
        rows = [stored.get(_key(method, each, references)) for each in scenarios]
        if all(rows):
            found[method] = [_outcome(method, *pair) for pair in zip(scenarios, rows, strict=True)]
    return found


def write(outcomes: Iterable[Outcome]) -> None:
    """Save these outcomes to the file of precomputed reference results, one per line.

    Other stored results are kept if they still match the suite's settings.
    """
    scenarios = suite.read_scenarios().values()
    references = suite.references_for(scenarios)
    version_tag = {_CODE: provenance().code_hash}
    stored = _stored() | {
        _key(each.method, each.scenario, references): _row(each) | version_tag for each in outcomes
    }
    keys = [_key(method, each, references) for method in references for each in scenarios]
    lines = [f"{json.dumps(key)}: {json.dumps(stored[key])}" for key in keys if key in stored]
    atomic.write_file(file(), "{\n" + ",\n".join(lines) + "\n}\n")


def ties_file() -> Path:
    """Return the path of the file that lists pairs of reference methods that tie in longer runs."""
    return suite.SUITE / "ties.json"


def read_ties() -> set[tuple[str, str, str]]:
    """Return the pairs of reference methods that tie in longer runs, as (scenario, first, second).

    The two names are in alphabetical order.
    """
    listed: list[list[str]] = json.loads(ties_file().read_bytes()) if ties_file().exists() else []
    return {(scenario, first, second) for scenario, first, second in listed}


def digest() -> str:
    """Return a short hash that identifies this release's precomputed reference results."""
    return hash_tree(_stored())[:8]


def reproduced(
    simulations: Simulations,
    known: Mapping[str, Scenario],
    chosen: Sequence[Scenario],
    methods: Sequence[str] = (),
) -> tuple[dict[str, list[Outcome]], str]:
    """Return the precomputed reference results that pass a spot check here, and a note for the user.

    The baseline is rerun once in each `chosen` scenario, and any mismatch discards all results. Each of
    `methods` that another code version simulated is also rerun once, and a mismatch discards that method's
    results.
    """
    stored = read(chosen)
    baseline = stored.get(BASELINE, [])
    differing = differences(simulations, baseline, known) if baseline else [each.name for each in chosen]
    if differing:
        note = (
            f"This machine does not reproduce the shipped results in {', '.join(differing)}, so all references are "
            "simulated here. Libra's code or a library differs from the release's, or a policy has changed the "
            "simulator."
        )
        say([Finding.note("shipped_results", note)])
        return {}, note
    probes = _probes(stored, methods, simulations.code.code_hash)
    changed = [each.method for each in probes if differences(simulations, [each], known)]
    repeated = {
        method: [_with_record(each, simulations, known) for each in own]
        for method, own in stored.items()
        if method not in changed
    }
    if changed:
        note = f"The shipped results of {', '.join(changed)} no longer repeat with this code, and are simulated here."
        say([Finding.note("shipped_results", note)])
        return repeated, note
    checked = "one run of each was repeated" if probes else f"{BASELINE} was run again"
    return repeated, f"The references' results are the shipped ones; {checked} here, and gave the same."


def _probes(stored: Mapping[str, Sequence[Outcome]], methods: Sequence[str], code_hash: str) -> list[Outcome]:
    """Choose the precomputed results to spot-check: one per method that another code version simulated.

    Each method is checked in the scenario in which its throughput differs most from the default policies'.
    """
    rows, references = _stored(), suite.references_for(each.scenario for each in stored[BASELINE])
    defaults = {each.scenario.name: each for each in stored.get(DEFAULTS, ()) if each.status == "finished"}

    def distance(outcome: Outcome) -> float:
        other = defaults.get(outcome.scenario.name, outcome)
        return abs(log(outcome.runs[THROUGHPUT].mean() / other.runs[THROUGHPUT].mean()))

    probes: list[Outcome] = []
    for method in (each for each in methods if each != BASELINE):
        finished = [each for each in stored.get(method, ()) if each.status == "finished"]
        outdated = [
            each for each in finished if rows[_key(method, each.scenario, references)].get(_CODE) != code_hash
        ]
        if outdated:
            probes.append(max(outdated, key=distance))
    return probes


def differences(
    simulations: Simulations, outcomes: Sequence[Outcome], known: Mapping[str, Scenario]
) -> list[str]:
    """Rerun a method on one seed, and return the scenarios in which the result differs from its stored `outcomes`.

    The seed is the first measured one.
    """
    method = outcomes[0].method
    keys = [_first_cell(each) for each in outcomes]
    cells = simulations.cells(method, _sweep_of(method, known), keys)
    return [
        each.scenario.name
        for each, (case, seed) in zip(outcomes, keys, strict=True)
        if not are_same_runs(cells.loc[[(case, seed)]].droplevel(0), each.runs)
    ]


def _with_record(outcome: Outcome, simulations: Simulations, known: Mapping[str, Scenario]) -> Outcome:
    """Give a precomputed outcome, which has no run record, a `record` function that simulates one on demand.

    The simulated run is that of the first measured seed.
    """

    def record() -> Run:
        return simulations.record(outcome.method, _sweep_of(outcome.method, known), _first_cell(outcome))

    return replace(outcome, record=record) if outcome.status == "finished" else outcome


def _sweep_of(method: str, known: Mapping[str, Scenario]) -> suite.MethodSweep:
    return suite.sweep_of(method, suite.references_for(known.values())[method], known.values())


def _first_cell(outcome: Outcome) -> tuple[str, int]:
    return f"{outcome.scenario.name}-{outcome.setup}", outcome.scenario.seeds[1]


def _stored() -> dict[str, Any]:
    """Load the precomputed reference results, or {} if the file is missing or corrupt.

    In that case the references are simulated, with a note.
    """
    try:
        return dict(json.loads(file().read_bytes()))
    except (OSError, TypeError, ValueError):
        return {}


def _key(method: str, scenario: Scenario, references: Mapping[str, Any]) -> str:
    digest = hash_tree([references[method], scenario.setups_of(method), scenario.seeds])
    return f"{method} {scenario.name} {digest[:8]}"


def _row(outcome: Outcome) -> dict[str, Any]:
    row = {
        each.name: getattr(outcome, each.name)
        for each in fields(outcome)
        if each.name not in _UNSTORED_FIELDS
    }
    runs = outcome.runs.filter([*COMPARED, *AVERAGED]).to_dict("list")
    return row | {"runs": runs}


def _outcome(method: str, scenario: Scenario, row: Any) -> Outcome:
    runs = pd.DataFrame(row["runs"], index=scenario.seeds[1:] if row["runs"] else None)
    given: dict[str, Any] = {name: value for name, value in row.items() if name != _CODE}
    given["runs"] = runs
    return Outcome(method, scenario, **given)


def citation(suite: str, policy: object, arguments: Mapping[str, Any]) -> list[str]:
    """Return a citation line with the versions, and the `sim.benchmark` call that reproduces the result.

    `suite` is empty for the user's own job.
    """
    what = "benchmark on a job of your own"
    if suite:
        what = f"benchmark {suite}, with the references' results {digest()}"
    words = [] if policy is None else [_source(policy)]
    words += [f"{name}={_source(value)}" for name, value in arguments.items() if value is not None]
    return [f"Cite as: Libra {__version__}, {what}.", f"To repeat it: sim.benchmark({', '.join(words)})"]


def _source(value: object) -> str:
    """Format a value as Python source, writing classes by name."""
    if isinstance(value, type):
        return value.__name__
    if isinstance(value, Path):
        return repr(str(value))
    if isinstance(value, Mapping):
        items = cast(Mapping[object, object], value).items()
        return "{" + ", ".join(f"{key!r}: {_source(item)}" for key, item in items) + "}"
    if isinstance(value, list):
        return "[" + ", ".join(map(_source, cast(list[object], value))) + "]"
    if isinstance(value, tuple):
        return "(" + "".join(f"{_source(item)}, " for item in cast(tuple[object, ...], value)).rstrip() + ")"
    return repr(value)
