"""`sim.benchmark`, which compares the user's scheduling method with the reference methods."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from libra.config.reading.tree import Document
from libra.config.unchecked import value_at
from libra.core.error_parts import option
from libra.core.errors import UserError
from libra.core.keywords import explains_keywords
from libra.core.names import nearest_names
from libra.job.policies.sections import kind_key, section_key
from libra.job.resolved import hash_tree
from libra.job.sources.arguments import Experiment, Policy, plain, put_policies, say
from libra.job.sources.methods import method_settings
from libra.policies.registry import Role
from libra.usercode.edits import reload_edited
from sim.benchmarking import shipped
from sim.benchmarking import suite as suites
from sim.benchmarking.citation import citation
from sim.benchmarking.own_job import scenarios_of, searched_setup
from sim.benchmarking.result import BenchmarkResult, Outcome, best_references
from sim.benchmarking.runner import Simulations
from sim.benchmarking.suite import BASELINE, Scenario
from sim.benchmarking.switches import control_outcomes, matched_entry
from sim.runner.provenance import provenance
from sim.searches.setups import Setup
from sim.searches.space import Space
from sim.sweeps.workers.parallelism import local_backend, num_jobs


@explains_keywords
def benchmark(
    policy: Policy | None = None,
    *,
    admission: Policy | None = None,
    planner: Policy | None = None,
    training: Policy | None = None,
    config: Any = None,
    set: Mapping[str, Any] | None = None,
    name: str | None = None,
    suite: str | None = None,
    experiment: Experiment | None = None,
    scenarios: Iterable[str] | None = None,
    references: Iterable[str] | None = None,
    seeds: int | Iterable[int] | None = None,
    out: str | Path = "runs/benchmark",
    jobs: int | None = None,
    fresh: bool = False,
) -> BenchmarkResult:
    """Compare your scheduling method with built-in reference methods on a suite of simulated jobs.

    The result shows each method's throughput, and whether it altered the training data. The policies and
    `config` are as in `run`.

    Switches are speedup settings that work with any policy, such as `stream_training`. If the best reference
    uses switches that you did not set, your policies are rerun with them, as `NAME + switches`. The default
    policies also run with your switches, as `default policies + switches`.

    A method that fails in a scenario is shown as failed there. A method that does not perform the scenario's
    training updates is listed separately.

    Args:
        set: The method's other settings.
        name: The method's name in the table. Defaults to its policies' names.
        suite: `v2`, which is the default and the only suite.
        experiment: Your own job or trace, as in `search`, to use instead of a suite.
        scenarios: Run only these scenarios.
        references: Run only these reference methods. The `sync` baseline always runs.
        seeds: The seeds to measure on, as a count or a list. Defaults to the scenario's.
        out: The results directory. Results from other code or settings move aside, as in `sweep`.
        jobs: The number of parallel simulations, as in `sweep`.
        fresh: Simulate everything again, including the references.

    Raises:
        UserError: If no scenario accepts the method.
    """
    backend = local_backend(num_jobs(jobs))
    reload_edited(experiment, policy, set, admission, planner, training)

    def best_static(space: Space, label: str) -> Setup:
        return searched_setup(space, Path(out) / label / "static-search", backend, fresh=fresh)

    fixed, label = _scenarios(suite, experiment, best_static)
    known = fixed if seeds is None else suites.with_seeds(fixed, seeds)
    chosen = [known[each] for each in _select_names(list(known), scenarios, "scenario")]
    methods = suites.references_for(chosen)
    names = list(dict.fromkeys([BASELINE, *_select_names(list(methods), references, "reference")]))
    roles: dict[Role, Policy | None] = {
        "routing": policy,
        "admission": admission,
        "planning": planner,
        "training": training,
    }
    settings, entry = _entry_of(roles, config, set, name, is_open=any(each.is_open for each in chosen))
    if entry in methods:
        raise UserError(f"{entry}: a reference has this name; give your method another")
    folder = Path(out) / label
    if known != fixed:  # A sweep has one seed list, so keep other seeds from replacing its results.
        folder /= f"seeds-{hash_tree([each.seeds for each in known.values()])[:8]}"
    code = provenance()
    simulations = Simulations(folder, code, backend, fresh, entry)
    # Run the user's method first, so that its errors surface before the references run.
    own: list[Outcome] = []
    if entry:
        sweep = suites.accepted_setups(entry, settings, known.values())
        if not sweep.cases:
            raise UserError(sweep.refused[chosen[-1].name].splitlines()[-1])
        own = list(simulations.outcomes(entry, sweep, chosen))
        if not settings.keys().isdisjoint(suites.LAYOUT_KEYS):
            own = [replace(each, setup=each.setup and each.setup + suites.CHANGED) for each in own]
    stored, notes = {}, list[str]()
    if experiment is None and known == fixed and not fresh:
        stored, note = shipped.reproduced(simulations, known, chosen, names)
        notes.append(note)
    outcomes: list[Outcome] = []
    for method in names:
        outcomes += stored.get(method) or simulations.outcomes(
            method, suites.accepted_setups(method, methods[method], known.values()), chosen
        )
    notes += _partial_run_notes(fixed, chosen, [each for each in methods if each not in names])
    arguments = {
        "admission": admission,
        "planner": planner,
        "training": training,
        "config": config,
        "set": set,
    }
    arguments |= {"name": name, "suite": label if experiment is None else None, "experiment": experiment}
    arguments |= {"scenarios": None if scenarios is None else [each.name for each in chosen]}
    arguments |= {"references": None if references is None else names}
    arguments |= {"seeds": None if seeds is None else list(chosen[0].seeds[1:])}
    notes += citation(label if experiment is None else "", policy, arguments)
    ties = shipped.read_ties() if experiment is None else ()
    best = {each.scenario.name: (each, methods[each.method]) for each in best_references(outcomes) if entry}
    has_policies = any(each is not None for each in roles.values())
    about, matched = matched_entry(
        simulations, settings, own, best, list(known.values()), has_policies=has_policies
    )
    if has_policies:
        defaults = [each for each in outcomes if each.method == suites.DEFAULTS]
        control = control_outcomes(simulations, settings, about, defaults, chosen, list(known.values()))
        about = replace(about, control=control[0].method if control else "")
        outcomes += control
    return BenchmarkResult(
        [*outcomes, *own, *matched],
        entry,
        folder,
        notes,
        is_own_job=experiment is not None,
        ties=ties,
        about=about,
    )


def _scenarios(
    suite: str | None, experiment: Experiment | None, best_static: Callable[[Space, str], Setup]
) -> tuple[dict[str, Scenario], str]:
    """Return the scenarios, and the name of the folder for their results."""
    if experiment is None:
        suites.check_suite(suite)
        return suites.read_scenarios(), suites.SUITE.name
    if suite is not None:
        raise UserError(
            "an experiment takes the place of the suite; leave out one", place=option("suite", suite)
        )
    scenarios, label, notes = scenarios_of(experiment, best_static)
    say(notes)
    return scenarios, label


def _partial_run_notes(
    fixed: Mapping[str, Scenario], chosen: Sequence[Scenario], references: Sequence[str]
) -> Iterator[str]:
    """Yield a note if this benchmark call omits scenarios or reference methods, or changes the seeds.

    A partial benchmark can make any method come out on top.
    """
    scenarios = [name for name in fixed if name not in [each.name for each in chosen]]
    parts = {"scenarios": ", ".join(scenarios), "references": ", ".join(references)}
    changes = [f"leaves out the {kind} {listed}" for kind, listed in parts.items() if listed]
    if any(each.seeds != fixed[each.name].seeds for each in chosen):
        changes.append("has seeds of its own")
    if changes:
        yield f"This is not the whole benchmark: it {'; it '.join(changes)}."


def _select_names(known: list[str], given: Iterable[str] | None, what: str) -> list[str]:
    if given is None:
        return known
    names = [given] if isinstance(given, str) else list(given)
    for name in names:
        if name not in known:
            others = nearest_names(str(name), known)
            raise UserError(f"{name}: the benchmark has no such {what}; {others}")
    if not names and what == "scenario":
        raise UserError(f"scenarios=: give at least one of {', '.join(known)}")
    return [name for name in known if name in names]


def _entry_of(
    roles: Mapping[Role, Policy | None],
    config: Any,
    overrides: Mapping[str, Any] | None,
    name: str | None,
    *,
    is_open: bool,
) -> tuple[dict[str, Any], str]:
    """Return the settings and name of the user's method, both empty if no method was given."""
    if overrides is not None and not isinstance(overrides, Mapping):
        raise UserError(f"set=: give a mapping of key paths to values, not {overrides!r}")
    document = Document({})
    if method_settings(method := roles["routing"]) is not None:
        raise UserError(
            f"{method}: is a whole method, and no router; give it as a reference, or enter its settings"
        )
    put_policies(document, roles, config)
    given: list[Role] = [role for role, policy in roles.items() if policy is not None]
    settings = {section_key(role): value_at(document, section_key(role)) for role in given}
    kinds = [str(settings[section_key(role)].get(kind_key(role), role)) for role in given]
    if "planning" in given:
        settings["global_resource_planner.enabled"] = True
    settings |= plain(overrides or {}, "set=")
    suites.check_method_keys(settings, is_open=is_open)
    if not settings:
        if name:
            raise UserError(f"{name}: has no policy and no setting; give one, or leave the name out")
        return {}, ""
    return settings, str(name or "+".join(kind.rpartition(":")[2] for kind in kinds) or "mine")
