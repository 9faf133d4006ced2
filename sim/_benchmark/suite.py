"""Reads the suite's scenarios and reference methods, and builds the sweep of one method."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from itertools import islice
from numbers import Integral
from pathlib import Path
from typing import Any, Final

from libra.config._sources.examples import EXAMPLES
from libra.config.cells import points_of
from libra.config.document import Document, apply_overrides, load_document
from libra.config.policies.sections import section_key
from libra.config.resolve import Resolved
from libra.config.unchecked import router_defaults, value_at
from libra.core._parts import option
from libra.core.errors import UserError
from sim.sweeps.grid import expand

SUITE: Final = EXAMPLES / "benchmark" / "v1"
RECORDED_SUITE: Final = EXAMPLES / "benchmark" / "v2"
"""Its workloads are fitted to recorded runs, and each of its scenarios is in one track."""
METHODS: Final = EXAMPLES / "benchmark" / "methods.yaml"
BASELINE: Final = "sync"
DEFAULTS: Final = "pipelinerl"
"""The reference that has the default policies and the scenario's staleness bound."""
MAX_SEEDS: Final = 100
AXIS: Final = "case"
STALENESS: Final = "max_head_offpolicyness"
_QUEUE: Final = f"{section_key('routing')}.max_queue_length"
METHOD_KEYS: Final = (
    "policies",
    section_key("routing"),
    "global_resource_planner",
    "stream_training",
    "start_ahead.enabled",
    "partial_rollout",
    "rollout_weight_reload_strategy",
    STALENESS,
)
"""What a method may set. Everything else belongs to the scenario."""


@dataclass(frozen=True, slots=True)
class Scenario:
    """setups: every setting of each setup. seeds: the first chooses a method's setup, and the others are reported.

    track: its placement and staleness bound, which are ranked apart from others. Version 1 has no tracks.
    """

    name: str
    staleness: int
    num_trajectories: int
    setups: Mapping[str, Mapping[str, Any]]
    seeds: tuple[int, ...]
    track: str = ""


@dataclass(frozen=True, slots=True)
class MethodSweep:
    """cases: scenario and setup of each point of `AXIS`. resolved: in their order.

    refused: why a scenario has no point. lost: in the other scenarios, each setup that has none, with the reason.
    """

    document: Document
    cases: Mapping[str, tuple[str, str]]
    resolved: list[Resolved]
    refused: Mapping[str, str]
    lost: Mapping[str, list[str]] = field(default_factory=dict)


def folder_of(suite: object) -> Path:
    """Return the folder of a suite's scenarios. Raises UserError."""
    if suite not in ("v1", "v2"):
        raise UserError("give v2, or v1 for the first version", place=option("suite", suite))
    return SUITE if suite == "v1" else RECORDED_SUITE


def read_scenarios(suite: str = "v1") -> dict[str, Scenario]:
    """Return the scenarios of a suite, on-policy ones first."""
    found: list[Scenario] = []
    for path in sorted(folder_of(suite).glob("*.yaml")):
        document = load_document(path)
        tree = document.copy().tree
        sweep = tree.pop("sweep")
        points = points_of("setup", sweep["axes"]["setup"], document)
        setups = {name: tree | own for name, own in points.items()}
        size = tree["total_steps"] * tree["batch_size"]
        track = "" if suite == "v1" else track_of(tree.get("colocate", False), tree[STALENESS])
        found.append(Scenario(path.stem, tree[STALENESS], size, setups, tuple(sweep["seeds"]), track))
    return {each.name: each for each in sorted(found, key=lambda each: each.staleness)}


def track_of(is_colocated: bool, staleness: int) -> str:
    """Return the name of the track with this placement and staleness bound."""
    return f"{'colocated' if is_colocated else 'split'}, staleness {staleness}"


def with_seeds(scenarios: Mapping[str, Scenario], seeds: int | Iterable[int]) -> dict[str, Scenario]:
    """Return the scenarios with other reported seeds: a list, or a count from the suite's first. Raises UserError."""
    tuning, first = next(iter(scenarios.values())).seeds[:2]
    given = range(first, first + int(seeds)) if isinstance(seeds, Integral) else seeds
    chosen = list(islice(given, MAX_SEEDS + 1)) if isinstance(given, Iterable) else []
    are_seeds = all(isinstance(each, Integral) and each >= 0 and each != tuning for each in chosen)
    if not (are_seeds and 0 < len(set(chosen)) == len(chosen) <= MAX_SEEDS):
        raise UserError(
            f"give 1 to {MAX_SEEDS} different seeds, or their count; {tuning} is kept for choosing the setup",
            place=option("seeds", seeds),
        )
    own = (tuning, *sorted(map(int, chosen)))
    return {name: replace(each, seeds=own) for name, each in scenarios.items()}


def read_references() -> dict[str, dict[str, Any]]:
    """Return the settings of each reference method."""
    document = load_document(METHODS)
    return points_of("method", document.tree["sweep"]["axes"]["method"], document)


def check_method_keys(keys: Iterable[str]) -> None:
    """Raise UserError for a key that belongs to the scenario."""
    for key in keys:
        if not any(f"{key}.".startswith(f"{allowed}.") for allowed in METHOD_KEYS):
            raise UserError(f"{key}: the benchmark fixes this; a method may set {', '.join(METHOD_KEYS)}")


def sweep_of(name: str, settings: Mapping[str, Any], scenarios: Iterable[Scenario]) -> MethodSweep:
    """Return the sweep of a method over all setups that accept it. Raises UserError if none does."""
    sweep = accepted_setups(name, settings, scenarios)
    if not sweep.cases:
        raise UserError(list(sweep.refused.values())[-1].splitlines()[-1])
    return sweep


def accepted_setups(name: str, settings: Mapping[str, Any], scenarios: Iterable[Scenario]) -> MethodSweep:
    """Return the sweep of a method, which has no cases if every scenario refuses it."""
    points: dict[str, dict[str, Any]] = {}
    cases: dict[str, tuple[str, str]] = {}
    resolved: list[Resolved] = []
    refused: dict[str, str] = {}
    lost: dict[str, list[str]] = {}
    seeds: set[int] = set()
    for scenario in scenarios:
        seeds.update(scenario.seeds)
        reasons: dict[str, str] = {}
        for setup, own in scenario.setups.items():
            document = Document({})
            apply_overrides(document, own, scenario.name)
            try:
                apply_overrides(document, settings, name)
                _keep_queue_limit(document, scenario, own)
                resolved.append(_resolved(document, scenario, is_baseline=name == BASELINE))
            except UserError as error:
                reasons[setup] = str(error)
                continue
            points[f"{scenario.name}-{setup}"] = document.tree
            cases[f"{scenario.name}-{setup}"] = scenario.name, setup
        if len(reasons) == len(scenario.setups):
            refused[scenario.name] = "\n".join(dict.fromkeys(reasons.values()))
        else:
            lost[scenario.name] = [f"{setup}: {reason}" for setup, reason in reasons.items()]
    block = {"axes": {AXIS: points}, "seeds": sorted(seeds)}
    return MethodSweep(Document({"name": name, "sweep": block}), cases, resolved, refused, lost)


def _keep_queue_limit(document: Document, scenario: Scenario, setup: Mapping[str, Any]) -> None:
    """In a track, a router that replaces the scenario's keeps its limit on a replica's requests, if it has one."""
    if (
        scenario.track
        and "max_queue_length" in router_defaults(document)
        and value_at(document, _QUEUE) is None
    ):
        document.replace(_QUEUE, value_at(Document(dict(setup)), _QUEUE), scenario.name)


def _resolved(document: Document, scenario: Scenario, *, is_baseline: bool) -> Resolved:
    resolved = expand(document).cells[0].resolve()
    if (staleness := resolved.experiment.max_head_offpolicyness) > scenario.staleness:
        raise UserError(f"{STALENESS}: {staleness} is above the scenario's bound; lower it, or leave it out")
    if scenario.track and staleness < scenario.staleness and not is_baseline:
        raise UserError(
            f"its staleness bound is {staleness}, so it is ranked only in scenarios with that bound"
        )
    return resolved
