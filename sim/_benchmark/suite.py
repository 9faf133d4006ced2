"""Reads the suite's scenarios and reference methods, and builds the sweep of one method."""

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from itertools import islice
from numbers import Integral
from pathlib import Path
from typing import Any, Final

from libra.config._completion.job import job_of
from libra.config._reading.examples import EXAMPLES
from libra.config._sources.methods import LAYOUT_METHODS, METHODS, methods_in
from libra.config.cells import points_of
from libra.config.document import Document, apply_overrides, load_document
from libra.config.job._asynchrony import read_age_limit
from libra.config.job._origins import fill, given_size
from libra.config.policies.sections import section_key
from libra.config.resolve import Resolved
from libra.config.unchecked import router_defaults, value_at
from libra.core._asynchrony import AHEAD, limits_label
from libra.core._parts import option
from libra.core.errors import UserError
from sim.model.config import SimConfig
from sim.sweeps.grid import expand

SUITE: Final = EXAMPLES / "benchmark" / "v1"
RECORDED_SUITE: Final = EXAMPLES / "benchmark" / "v2"
"""Its workloads are fitted to recorded runs, and each of its scenarios is in one track."""
OPEN_LAYOUT: Final = "open_layout"
"""The folder of the scenarios in which a method may choose its layout."""
SYNC_SETUPS: Final = "sync_setups.json"
"""By scenario, the further setups that only the baseline tries. `benchmarks.suite setups` finds them."""
SHIPPED_COSTS: Final = "shipped_costs.json"
"""The earlier costs with which the shipped results of some scenarios were made. Every method gets them there, so that
it is compared like with like. `benchmarks.suite write` removes the file when it simulates everything again."""
_OWN_TRACKS: Final = {"math_balanced": "balanced", "shell_mixed": "mixed"}
"""These scenarios are ranked apart, so that the means of the other tracks stay comparable with published ones."""
_FOR_MIXED_REPLICAS: Final = "cmlfq_router"
BASELINE: Final = "sync"
DEFAULTS: Final = "pipelinerl"
"""The reference that has the default policies and the scenario's staleness bound."""
MAX_SEEDS: Final = 100
AXIS: Final = "case"
STALENESS: Final = "max_head_offpolicyness"
_QUEUE: Final = f"{section_key('routing')}.max_queue_length"
SWITCHES: Final = (
    "stream_training",
    "start_ahead.enabled",
    "partial_rollout",
    "rollout_weight_reload_strategy",
)
"""The settings that speed a job up whichever policies it has."""
CHANGED: Final = ", changed"
"""Ends the name of a setup whose layout the method has set."""
METHOD_KEYS: Final = ("policies", section_key("routing"), "global_resource_planner", *SWITCHES, STALENESS)
"""What a method may set. Everything else belongs to the scenario."""
LAYOUT_KEYS: Final = (
    "colocate",
    "train_gpus",
    "heterogeneous_rollout.instances",
    *(f"trainer.train_{each}_size" for each in ("tp", "pp", "cp", "ep", "dp")),
)
"""What it may also set where the layout is open."""
_POLICY_SEED: Final = "policies.seed"


@dataclass(frozen=True, slots=True)
class Scenario:
    """setups: every setting of each setup. seeds: the first chooses a method's setup, and the others are reported.

    track: its placement and staleness bound, which are ranked apart from others. Version 1 has no tracks.
    sync_setups: further setups on the same GPUs, which only the baseline tries. is_open: a method may choose and
    change its layout. batches_ahead: the work ahead, where it is fixed apart from the staleness bound. costs: see
    `SHIPPED_COSTS`.
    """

    name: str
    staleness: int
    num_trajectories: int
    setups: Mapping[str, Mapping[str, Any]]
    seeds: tuple[int, ...]
    track: str = ""
    sync_setups: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    is_open: bool = False
    batches_ahead: float | None = None
    costs: Mapping[str, Any] = field(default_factory=dict)

    def setups_of(self, method: str) -> Mapping[str, Mapping[str, Any]]:
        """Return the setups that a method tries."""
        return {**self.setups, **self.sync_setups} if method == BASELINE else self.setups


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
    """Return the scenarios of a suite: on-policy ones first, and those with an open layout last."""
    folder = folder_of(suite)
    searched = json.loads((folder / SYNC_SETUPS).read_bytes()) if (folder / SYNC_SETUPS).exists() else {}
    earlier = json.loads((folder / SHIPPED_COSTS).read_bytes()) if (folder / SHIPPED_COSTS).exists() else {}
    found: list[Scenario] = []
    for path in sorted(folder.rglob("*.yaml")):
        document = load_document(path)
        read_age_limit(document)
        tree = document.copy().tree
        sweep = tree.pop("sweep")
        points = points_of("setup", sweep["axes"]["setup"], document)
        setups = {name: tree | own for name, own in points.items()}
        size = tree["total_steps"] * tree["batch_size"]
        is_open = path.parent.name == OPEN_LAYOUT
        track = (
            "" if suite == "v1" else track_of(tree.get("colocate", False), tree[STALENESS], tree.get(AHEAD))
        )
        if is_open:
            track = f"open layout, staleness {tree[STALENESS]}"
        elif track and path.stem in _OWN_TRACKS:
            track = f"{_OWN_TRACKS[path.stem]} {track}"
        sync_setups = {name: tree | own for name, own in searched.get(path.stem, {}).items()}
        seeds = tuple(sweep["seeds"])
        costs = earlier["settings"] if path.stem in earlier.get("scenarios", ()) else {}
        limit, ahead = tree[STALENESS], tree.get(AHEAD)
        found.append(
            Scenario(path.stem, limit, size, setups, seeds, track, sync_setups, is_open, ahead, costs)
        )
    return {each.name: each for each in sorted(found, key=lambda each: (each.is_open, each.staleness))}


def track_of(is_colocated: bool, staleness: int, ahead: float | None = None) -> str:
    """Return the name of the track with this placement and these limits."""
    limits = f"staleness {staleness}" if ahead is None else limits_label(ahead, staleness)
    return f"{'colocated' if is_colocated else 'split'}, {limits}"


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
    """Return the settings of each reference method that every suite has."""
    return {name: each for name, each in methods_in(METHODS).items() if name != _FOR_MIXED_REPLICAS}


def references_for(scenarios: Iterable[Scenario]) -> dict[str, dict[str, Any]]:
    """Return those, and the methods that change the layout or need mixed replicas, if any scenario allows them."""
    scenarios = list(scenarios)
    is_open = any(each.is_open for each in scenarios)
    references = read_references()
    if any(_has_mixed_replicas(setup) for each in scenarios if each.track for setup in each.setups.values()):
        references[_FOR_MIXED_REPLICAS] = methods_in(METHODS)[_FOR_MIXED_REPLICAS]
    return references | (methods_in(LAYOUT_METHODS) if is_open else {})


def _has_mixed_replicas(setup: Mapping[str, Any]) -> bool:
    instances: list[dict[str, Any]] = setup.get("heterogeneous_rollout.instances", [])
    return len({each.get("tp") for each in instances}) > 1


def check_method_keys(keys: Iterable[str], *, is_open: bool = False) -> None:
    """Raise UserError for a key that belongs to the scenario. is_open: its layout does not."""
    allowed = (*METHOD_KEYS, *LAYOUT_KEYS) if is_open else METHOD_KEYS
    for key in keys:
        if not any(f"{key}.".startswith(f"{each}.") for each in allowed):
            raise UserError(f"{key}: the benchmark fixes this; a method may set {', '.join(allowed)}")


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
    changes_layout = name in methods_in(LAYOUT_METHODS) or not set(settings).isdisjoint(LAYOUT_KEYS)
    for scenario in scenarios:
        seeds.update(scenario.seeds)
        reasons: dict[str, str] = {}
        setups = scenario.setups_of(name)
        for setup, own in setups.items():
            document = Document({})
            apply_overrides(document, {**own, **scenario.costs}, scenario.name)
            try:
                if changes_layout and not scenario.is_open:
                    raise UserError("it runs only in the scenarios with an open layout")
                apply_overrides(document, settings, name)
                # Given the run's seed, a policy could draw the workload again and know every length.
                fill(document, {_POLICY_SEED: 0}, scenario.name)
                _keep_queue_limit(document, scenario, own)
                _sync_within_bound(document, settings, name)
                resolved.append(_resolved(document, scenario, is_baseline=name == BASELINE))
            except UserError as error:
                reasons[setup] = str(error)
                continue
            points[f"{scenario.name}-{setup}"] = document.tree
            cases[f"{scenario.name}-{setup}"] = scenario.name, setup
        if len(reasons) == len(setups):
            refused[scenario.name] = "\n".join(dict.fromkeys(reasons.values()))
        else:
            lost[scenario.name] = [f"{setup}: {reason}" for setup, reason in reasons.items()]
    block = {"axes": {AXIS: points}, "seeds": sorted(seeds)}
    return MethodSweep(Document({"name": name, "sweep": block}), cases, resolved, refused, lost)


def as_given(scenario: Scenario, seed: int) -> Resolved:
    """Return a scenario's first setup under the default policies."""
    document = Document({})
    setup = next(iter(scenario.setups.values()))
    apply_overrides(document, {**setup, **scenario.costs, "seed": seed}, scenario.name)
    return job_of(document, {"sim": SimConfig}).resolved


def _keep_queue_limit(document: Document, scenario: Scenario, setup: Mapping[str, Any]) -> None:
    """In a track, a router that replaces the scenario's keeps its limit on a replica's requests, if it has one."""
    if (
        scenario.track
        and "max_queue_length" in router_defaults(document)
        and value_at(document, _QUEUE) is None
    ):
        document.replace(_QUEUE, value_at(Document(dict(setup)), _QUEUE), scenario.name)


def _sync_within_bound(document: Document, settings: Mapping[str, Any], name: str) -> None:
    """A method that lowers the staleness bound, as the baseline does, loads weights as often as that requires."""
    bound = settings.get(STALENESS)
    if type(bound) is int and given_size(document, "sync_interval") > bound + 1:
        document.replace("sync_interval", bound + 1, name)
    if bound == 0 and value_at(document, AHEAD):  # Nothing can start ahead of an on-policy step.
        document.replace(AHEAD, 0, name)


def _resolved(document: Document, scenario: Scenario, *, is_baseline: bool) -> Resolved:
    resolved = expand(document).cells[0].resolve()
    if (staleness := resolved.experiment.max_head_offpolicyness) > scenario.staleness:
        raise UserError(f"{STALENESS}: {staleness} is above the scenario's bound; lower it, or leave it out")
    if scenario.batches_ahead and staleness:  # The work ahead is fixed, and the method chooses the age.
        return resolved
    if scenario.track and staleness < scenario.staleness and not is_baseline:
        raise UserError(
            f"its staleness bound is {staleness}, so it is ranked only in scenarios with that bound"
        )
    return resolved
