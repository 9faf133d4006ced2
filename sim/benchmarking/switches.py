"""Runs the user's policies and the default policies with the same speedup settings.

The settings (switches) are features such as streaming training. Matching them ensures that only the policies
are compared.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from libra.config.key_tree import dotted, leaves
from sim.benchmarking import suite
from sim.benchmarking.result import Entry, Outcome
from sim.benchmarking.runner import Simulations
from sim.benchmarking.suite import Scenario
from sim.results.data.job_differences import Config, job_difference, other_settings

_SUFFIX: Final = " + switches"
_CONTROL: Final = "default policies"


def matched_entry(
    simulations: Simulations,
    settings: Mapping[str, Any],
    own: Sequence[Outcome],
    best: Mapping[str, tuple[Outcome, Mapping[str, Any]]],
    known: Sequence[Scenario],
    *,
    has_policies: bool,
) -> tuple[Entry, list[Outcome]]:
    """Rerun the user's policies with the best reference method's speedup settings, for a fair comparison.

    Args:
        own: The outcomes of the user's method as given.
        best: The best reference's outcome and settings, by scenario.
        known: All scenarios of the suite.

    Returns:
        A description of the user's method, and the reruns' outcomes ([] if no settings were missing).
    """
    name = simulations.entry
    matched: list[Outcome] = []
    added: dict[str, dict[str, Any]] = {}
    differences: dict[str, str] = {}
    for outcome in own:
        place = outcome.scenario.name
        if outcome.status == "finished" and place in best:
            rival, its_settings = best[place]
            rival_job, job = _job_of(rival, its_settings), _job_of(outcome, settings)
            if has_policies and (switches := _missing_switches(settings, job, rival_job)):
                added[place] = switches
                outcome = _with_switches(simulations, settings, switches, outcome.scenario, known)
                job = _job_of(outcome, {**settings, **switches}) if outcome.status == "finished" else job
            differences[place] = str(job_difference(rival_job, job) or "in nothing")
        matched.append(replace(outcome, method=name + _SUFFIX))
    if not added:
        return Entry(name, differences=differences), []
    return Entry(name, name + _SUFFIX, added, differences), matched


def control_outcomes(
    simulations: Simulations,
    settings: Mapping[str, Any],
    about: Entry,
    defaults: Sequence[Outcome],
    chosen: Sequence[Scenario],
    known: Sequence[Scenario],
) -> list[Outcome]:
    """Run the default policies with the user's speedup settings, to isolate the effect of the user's policies.

    Returns [] if the user's method has no such settings.

    Args:
        defaults: Any known outcomes of the default policies without those settings.
    """
    given = {dotted(path): value for path, value in leaves(settings)}
    own = {key: given[key] for key in suite.SWITCHES if key in given}
    if not (own or about.switches):
        return []
    plain = {each.scenario.name: each for each in defaults}
    outcomes: list[Outcome] = []
    for scenario in chosen:
        switches = {**own, **about.switches.get(scenario.name, {})}
        if switches or scenario.name not in plain:
            outcome = _with_switches(replace(simulations, entry=_CONTROL), {}, switches, scenario, known)
        else:
            outcome = plain[scenario.name]
        outcomes.append(replace(outcome, method=_CONTROL + _SUFFIX))
    return outcomes


def _job_of(outcome: Outcome, settings: Mapping[str, Any]) -> Config:
    sweep = suite.accepted_setups(outcome.method, settings, [outcome.scenario])
    setups = [setup for _, setup in sweep.cases.values()]
    return sweep.resolved[setups.index(outcome.setup.removesuffix(suite.CHANGED))].tree()


def _missing_switches(settings: Mapping[str, Any], job: Config, rival_job: Config) -> dict[str, Any]:
    """Return the speedup settings in which `rival_job` differs from the user's job, with its values.

    Settings that the user gave explicitly are part of their method, and are left out.
    """
    given = {dotted(path) for path, _ in leaves(settings)}
    own, rival = other_settings(job), other_settings(rival_job)
    return {key: rival[key] for key in suite.SWITCHES if key not in given and own[key] != rival[key]}


def _with_switches(
    simulations: Simulations,
    settings: Mapping[str, Any],
    switches: Mapping[str, Any],
    scenario: Scenario,
    known: Sequence[Scenario],
) -> Outcome:
    """Run a method in one scenario with extra speedup settings (`switches`), and return its outcome.

    Each set of switches is cached as a separate sweep, because scenarios may need different sets.
    """
    label = "+".join([simulations.entry, *switches])
    sweep = suite.accepted_setups(label, {**settings, **switches}, known)
    return replace(simulations, entry=label).outcomes(label, sweep, [scenario])[0]
