"""Turns the user's own job or trace into scenarios of the benchmark."""

from collections.abc import Iterator
from itertools import islice
from typing import Any, Final
from urllib.parse import quote

from libra.config._sampling import sample_trace
from libra.config._sources.arguments import Experiment, given_document
from libra.config.document import Document
from libra.config.job.planned_file import standing_alone
from libra.config.job.priced_model import default_to_hub_model, require_trained_model
from libra.config.policies.sections import section_key
from libra.config.unchecked import value_at
from sim._benchmark.suite import METHOD_KEYS, STALENESS, Scenario, read_scenarios, track_of
from sim.runner.inputs._completing import complete
from sim.search import placements
from sim.search.setups import STREAMING, Setup, with_settings
from sim.search.space import Space

_SETUPS_PER_PLACEMENT: Final = 2
_INSTANCES: Final = "heterogeneous_rollout.instances"
_IN_FLIGHT: Final = "max_concurrent_rollouts"


def scenarios_of(experiment: Experiment) -> tuple[dict[str, Scenario], str, list[str]]:
    """Return a scenario for each placement, the name of their folder, and notes. Raises UserError.

    A job that names its replicas keeps them. Any other gets the step model's best colocated and split setups.
    """
    document = given_document(experiment, None, None)
    document.tree.pop("sweep", None)
    has_setup, limit = (value_at(document, key) for key in (_INSTANCES, _IN_FLIGHT))
    removed = _remove_method(document)
    default_to_hub_model(document)
    require_trained_model(document)
    _, notes = complete(document, finds_split=True)
    if removed:
        notes.append(f"note: each method has its own {', '.join(removed)}, so the job's are left out")
    sample_trace(document)
    space = Space(document, static=True)
    job = space.given.experiment
    # Tail batching and over-provisioning start more than a batch even where the bound is 0.
    limit = limit or max(2, job.max_head_offpolicyness + 1) * job.batch_size
    shared = {_IN_FLIGHT: limit, STALENESS: job.max_head_offpolicyness}
    shared |= {"total_steps": job.total_steps, "batch_size": job.batch_size}
    by_placement: dict[bool, dict[str, dict[str, Any]]] = {}
    for name, is_colocated, own in [("given", job.colocate, {})] if has_setup else _best_setups(space):
        settings = own | shared | {section_key("routing"): {"max_queue_length": limit}}
        tree = standing_alone(with_settings(document, settings)).tree
        by_placement.setdefault(is_colocated, {})[name] = tree
    seeds = next(iter(read_scenarios("v2").values())).seeds
    scenarios = [
        Scenario(
            "colocated" if is_colocated else "split",
            job.max_head_offpolicyness,
            job.total_steps * job.batch_size,
            setups,
            seeds,
            track_of(is_colocated, job.max_head_offpolicyness),
        )
        for is_colocated, setups in by_placement.items()
    ]
    return {each.name: each for each in scenarios}, f"job-{quote(job.name, safe='')}", notes


def _remove_method(document: Document) -> list[str]:
    """Remove the settings that belong to a method, and return their keys."""
    given = [key for key in METHOD_KEYS if key != STALENESS and value_at(document, key) is not None]
    for key in given:
        section, _, name = key.rpartition(".")
        del (value_at(document, section) if section else document.tree)[name]
    return given


def _best_setups(space: Space) -> Iterator[tuple[str, bool, dict[str, Any]]]:
    """Yield the name, placement and settings of setups with equal replicas, in which a trainer can also stream."""
    for is_colocated, plans in (
        (True, space.colocations),
        (False, placements.ranked(space.splits, space.model)),
    ):
        equal = (plan for plan in plans if len(set(plan.rollout_tp)) == 1)
        setups: Iterator[Setup] = (
            space.setup(plan, colocated=is_colocated, mechanisms=[STREAMING]) for plan in equal
        )
        for setup in islice(filter(space.allows, setups), _SETUPS_PER_PLACEMENT):
            settings = space.settings(setup).items()
            own = {key: value for key, value in settings if not key.startswith(METHOD_KEYS)}
            yield f"{len(setup.rollout_tp)}xtp{setup.rollout_tp[0]}", is_colocated, own
