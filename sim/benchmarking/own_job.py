"""Builds benchmark scenarios from the user's own job or trace."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import islice
from math import ceil
from pathlib import Path
from typing import Any, Final, TypeAlias
from urllib.parse import quote

from libra.config.reading.tree import Document
from libra.config.unchecked import has_key, origin_at
from libra.job.choices import PLANNED
from libra.job.planned_file import standing_alone
from libra.job.policies.sections import section_key
from libra.job.resolve import resolve
from libra.job.sources.arguments import Experiment, given_document
from sim.backend.config import SimConfig
from sim.benchmarking.suite import METHOD_KEYS, STALENESS, Scenario, read_scenarios, track_of
from sim.runner.shortening import first_steps
from sim.searches import placements
from sim.searches.halving import DEFAULT_CANDIDATES, DEFAULT_STEPS, rounds_of, search
from sim.searches.setups import STREAMING, Setup, with_settings
from sim.searches.space import Space
from sim.searches.trials import opened_trials
from sim.sweeps.execute import Backend

_Setups: TypeAlias = dict[str, dict[str, Any]]
_SETUPS_PER_PLACEMENT: Final = 2
_INSTANCES: Final = "heterogeneous_rollout.instances"
_IN_FLIGHT: Final = "max_concurrent_rollouts"


def scenarios_of(
    experiment: Experiment, best_static: Callable[[Space, str], Setup] | None = None
) -> tuple[dict[str, Scenario], str, list[str]]:
    """Build a benchmark scenario from the user's job for each placement (colocated or disaggregated).

    A job that specifies its rollout replicas keeps them. Any other job gets the GPU layouts with the shortest
    predicted step times. Raises `UserError` for an invalid job.

    Args:
        best_static: A function that finds one more layout to try, given the search space and the results
            folder's name.

    Returns:
        The scenarios, the name of their results folder, and notes for the user.
    """
    document = given_document(experiment, None, None)
    document.tree.pop("sweep", None)
    removed = _remove_method(document)
    given = resolve(document, {"sim": SimConfig})
    document, notes = given.document, list(given.notes)
    has_setup = origin_at(document, _INSTANCES) != PLANNED
    limit = given.spec.experiment.max_concurrent_rollouts
    if removed:
        notes.append(f"note: each method has its own {', '.join(removed)}, so the job's are left out")
    space = Space(document, static=True)
    job = space.given.experiment
    # Tail batching and over-provisioning start more than one batch even at staleness 0.
    limit = limit or ceil(max(2, job.batches_ahead + 1) * job.batch_size)
    shared = {_IN_FLIGHT: limit, STALENESS: job.max_head_offpolicyness}
    shared |= first_steps(space.given, space.trial_steps) | {"batch_size": job.batch_size}
    by_placement: dict[bool, _Setups] = {}
    label = f"job-{quote(job.name, safe='')}"
    setups: Iterable[tuple[str, bool, dict[str, Any]]] = [("given", job.colocate, {})]
    if not has_setup:
        setups = _best_setups(space, best_static(space, label) if best_static else None)
    for name, is_colocated, own in setups:
        settings = own | shared | {section_key("routing"): {"max_queue_length": limit}}
        tree = standing_alone(with_settings(document, settings)).tree
        by_placement.setdefault(is_colocated, {})[name] = tree
    seeds = next(iter(read_scenarios().values())).seeds
    scenarios = [
        Scenario(
            "colocated" if is_colocated else "split",
            job.max_head_offpolicyness,
            space.trial_steps * job.batch_size,
            trees,
            seeds,
            track_of(is_colocated, job.max_head_offpolicyness, job.max_batches_ahead),
            _of_other_placement(by_placement, is_colocated),
            batches_ahead=job.max_batches_ahead,
        )
        for is_colocated, trees in by_placement.items()
    ]
    return {each.name: each for each in scenarios}, label, notes


def _of_other_placement(by_placement: Mapping[bool, _Setups], is_colocated: bool) -> _Setups:
    """Return the disaggregated GPU layouts if `is_colocated`, and otherwise the colocated ones.

    The baseline tries both kinds, so that all speedups are relative to the best synchronous layout.
    """
    suffix = "split" if is_colocated else "colocated"
    return {f"{name}-{suffix}": tree for name, tree in by_placement.get(not is_colocated, {}).items()}


def _remove_method(document: Document) -> list[str]:
    """Remove the job's own policies and speedup settings, which each method sets, and return their keys."""
    given = [key for key in METHOD_KEYS if key != STALENESS and has_key(document, key)]
    for key in given:
        document.remove(key)
    return given


def _best_setups(space: Space, searched: Setup | None) -> Iterator[tuple[str, bool, dict[str, Any]]]:
    """Yield (name, is colocated, settings) for each GPU layout to benchmark.

    These are the best-ranked layouts that have equal-sized replicas and support streaming training, plus
    `searched`, the winner of a layout search.
    """
    for is_colocated, plans in (
        (True, space.colocations),
        (False, placements.ranked(space.splits, space.model)),
    ):
        equal = [plan for plan in plans if len(set(plan.rollout_tp)) == 1]
        is_winners = searched is not None and searched.colocated == is_colocated
        if searched is not None and is_winners:
            equal.sort(key=lambda plan: plan.rollout_tp != searched.plan.rollout_tp)
        streaming = (space.setup(plan, colocated=is_colocated, mechanisms=[STREAMING]) for plan in equal)
        setups = {
            _name_of(each): each for each in islice(filter(space.allows, streaming), _SETUPS_PER_PLACEMENT)
        }
        if (
            searched is not None
            and is_winners
            and all(each.plan != searched.plan for each in setups.values())
        ):
            setups[f"{_name_of(searched)}-searched"] = searched
        for name, setup in setups.items():
            settings = space.settings(setup).items()
            yield (
                name,
                is_colocated,
                {key: value for key, value in settings if not key.startswith(METHOD_KEYS)},
            )


def _name_of(setup: Setup) -> str:
    return "+".join(f"{count}xtp{tp}" for tp, count in Counter(setup.rollout_tp).items())


def searched_setup(space: Space, directory: Path, backend: Backend, *, fresh: bool) -> Setup:
    """Search for the best static GPU layout, caching trials in `directory` until the code or job changes."""
    job = space.given.experiment
    num_steps = min(space.trial_steps, DEFAULT_STEPS)
    rounds = rounds_of(DEFAULT_CANDIDATES, num_steps, ceil(job.batches_ahead), job.seed)
    with opened_trials(directory, space.document, space.given, lambda _: backend, fresh=fresh) as trials:
        return search(space, trials, rounds).ranking()[0]
