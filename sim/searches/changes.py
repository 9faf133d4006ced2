"""Attributes a search winner's throughput gain to its individual config changes.

The changes are applied one after another to the original experiment, so their gains multiply to the total.
Changes that only replace one of Libra's defaults come first, so that no other feature is credited with their
gain.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from math import log, prod
from typing import Any, Final, NamedTuple

from libra.config.schema import HeterogeneousRolloutConfig
from libra.core.errors import UserError
from libra.core.names import listed
from libra.job.choices import is_chosen
from libra.job.findings.margins import NUM_SEEDS
from libra.job.findings.statement import placement_of
from libra.job.loading.aliases import SYNC_MODE
from libra.job.policies.sections import section_key
from libra.job.resolved import hash_tree
from libra.policies.routing.load_balance import LoadBalanceConfig
from sim.searches.batching import together
from sim.searches.confirming import Confirmed, FreshSeeds
from sim.searches.setups import FP8, FP8_KEYS, MECHANISMS, PLANNER, ROUTERS, Setup
from sim.searches.space import Space
from sim.searches.trials import Trials

_IN_FLIGHT: Final = "max_concurrent_rollouts"
_REPLICAS: Final = "heterogeneous_rollout.instances"
_ROUTER: Final = section_key("routing")
_QUEUE: Final = f"{_ROUTER}.max_queue_length"
_SYNC_MODES: Final = (SYNC_MODE, "executor.weight_sync.mode")
_PLACEMENT: Final = ("train_gpus", "colocate", "trainer.train_", "trainer.micro_batch", f"{PLANNER}.")


@dataclass(frozen=True, slots=True)
class Change:
    """One config change between the original experiment and the search's winner, with its gain.

    Attributes:
        tokens_per_s: The throughput after the change, or None if it was only approximated.
        gain_percent: The throughput gain over the config with all earlier changes applied.
        lifts_default: Whether the replaced value was a Libra default.
    """

    change: str
    tokens_per_s: float | None
    gain_percent: float
    lifts_default: bool


class _Step(NamedTuple):
    words: str
    settings: Mapping[str, Any]
    lifts_default: bool = False


def changes_of(
    space: Space, winner: Setup, given: Confirmed, best: Confirmed, fresh: FreshSeeds, trials: Trials
) -> list[Change]:
    """Apply the search winner's config changes one by one, and return those that affect throughput.

    A change that cannot run without the next is combined with it. The list is empty if the original config failed.

    Args:
        given: The original config's results.
        best: The winner's results.
        fresh: The seeds and steps to simulate.
        trials: The simulation runner. If it is approximate, or `fresh` has other steps than `best`, at most two
            seeds run, and the gains are rescaled to match the winner's total gain.
    """
    if given.error:
        return []
    steps = _effective_steps(space, winner, given.trials[0].settings)
    if len(steps) < 2:
        return _changes(steps, given, [best] * len(steps))
    is_rough = trials.is_rough or fresh.num_steps != best.trials[0].num_steps
    seeds = fresh.first(NUM_SEEDS) if is_rough else fresh
    first, last, between = together(
        partial(seeds.run, trials, given.trials[0].label, given.trials[0].settings),
        partial(seeds.run, trials, best.trials[0].label, best.trials[0].settings),
        lambda: together(*(partial(_measured, space, step, trials, seeds) for step in steps[:-1])),
    )
    if first.error or last.error:
        return _changes(steps, given, [*[None] * len(between), best])
    changes = _changes(steps, first, [*between, last])
    return _scaled(changes, best.rate / given.rate) if is_rough else changes


def _changes(steps: Sequence[_Step], before: Confirmed, results: Sequence[Confirmed | None]) -> list[Change]:
    changes: list[Change] = []
    waiting: list[_Step] = []
    for step, after in zip(steps, results, strict=True):
        waiting.append(step)
        if after is None:
            continue
        if after.rates != before.rates:
            words = listed(each.words for each in waiting)
            is_default = all(each.lifts_default for each in waiting)
            changes.append(Change(words, after.rate, 100 * (after.rate / before.rate - 1), is_default))
        before, waiting = after, []
    return changes


def _scaled(changes: Sequence[Change], ratio: float) -> list[Change]:
    """Adjust the changes' speedups so that their product is the total speedup `ratio`.

    Each takes a part of the correction in proportion to its absolute log speedup.
    """
    factors = [1 + each.gain_percent / 100 for each in changes]
    missing, total = ratio / prod(factors), sum(abs(log(each)) for each in factors)
    weights = [abs(log(each)) / total if total else 1 / len(factors) for each in factors]
    return [
        replace(each, tokens_per_s=None, gain_percent=100 * (factor * missing**weight - 1))
        for each, factor, weight in zip(changes, factors, weights, strict=True)
    ]


def _measured(space: Space, step: _Step, trials: Trials, seeds: FreshSeeds) -> Confirmed | None:
    """Simulate the cumulative config changes in `step`, or return None if that config cannot run."""
    if _job_hash(space, step.settings) is None:
        return None
    after = seeds.run(trials, f"as given, up to {step.words}", dict(step.settings))
    return None if after.error else after


def _effective_steps(space: Space, winner: Setup, settings: Mapping[str, Any]) -> list[_Step]:
    """Return the winner's config changes in order, skipping those that have no effect on the config.

    Each change's settings include `settings` and those of all earlier changes.
    """
    steps: list[_Step] = []
    job = _job_hash(space, settings)
    for step in sorted(_steps(space, winner), key=lambda each: not each.lifts_default):
        # Move a key that is set again to the end, because setting a section replaces the keys under it.
        earlier = {key: value for key, value in settings.items() if key not in step.settings}
        settings = {**earlier, **step.settings}
        before, job = job, _job_hash(space, settings)
        if step.settings and (job is None or job != before):
            steps.append(step._replace(settings=settings))
    return steps


def _job_hash(space: Space, settings: Mapping[str, Any]) -> str | None:
    try:
        resolved = space.resolved_with(dict(settings))
        resolved.experiment.require_trainer_fits()
    except UserError:
        return None
    return hash_tree(resolved.tree())


def _steps(space: Space, winner: Setup) -> Iterator[_Step]:
    """Group the winner's settings into named changes, such as the placement or the sync mode.

    Each setting belongs to exactly one change.
    """
    document, given, left = space.document, space.given.experiment, space.settings(winner)
    chosen = space.resolved(winner)

    def taken(*beginnings: str) -> dict[str, Any]:
        return {key: left.pop(key) for key in list(left) if key.startswith(beginnings)}

    switches = [
        _Step(_switched(each.name, left[each.key]), taken(each.key))
        for each in MECHANISMS
        if each.key in left
    ]
    if given.train_gpus == winner.plan.train_gpus and given.colocate == left["colocate"]:
        before, after = (_replicas(each.heterogeneous_rollout) for each in (given, chosen.experiment))
        yield _Step(f"replicas {after} instead of {before}", taken(_REPLICAS))
        yield _Step(f"trainer {winner.plan.train}", taken(*_PLACEMENT, "policies.planning"))
    else:
        before, after = (placement_of(each.tree()) for each in (space.given, chosen))
        yield _Step(f"{after} instead of {before}", taken(_REPLICAS, *_PLACEMENT, "policies.planning"))
    router = space.given.policies["routing"].config
    if _ROUTER in left and isinstance(router, LoadBalanceConfig):
        most = max(winner.concurrency, given.max_concurrent_rollouts, router.max_queue_length)
        words = f"no limit of {router.max_queue_length:,} trajectories a replica"
        yield _Step(words, {_QUEUE: most}, is_chosen(document, _QUEUE))
    words = f"{winner.concurrency:,} in flight instead of {given.max_concurrent_rollouts:,}"
    yield _Step(words, taken(_IN_FLIGHT), is_chosen(document, _IN_FLIGHT))
    is_default = all(is_chosen(document, key) for key in _SYNC_MODES)
    yield _Step(f"{winner.sync} sync instead of {given.cost.sync.mode}", taken(*_SYNC_MODES), is_default)
    yield from switches
    yield _Step(_switched(FP8.name, FP8 in winner.mechanisms), taken(*FP8_KEYS))
    admission = chosen.policies["admission"].entry.kind
    yield _Step(f"the admission policy {admission}", taken(section_key("admission")))
    routers = [each.name for each in ROUTERS & winner.mechanisms]
    yield _Step(f"the router {routers[0]}" if routers else "load balancing", left)


def _replicas(rollout: HeterogeneousRolloutConfig) -> str:
    return " + ".join(f"{each.count} x {each}" for each in rollout.instances)


def _switched(name: str, is_on: bool) -> str:
    return name if is_on else f"no {name}"
