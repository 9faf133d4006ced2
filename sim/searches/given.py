"""Represents the user's original setup as a candidate in the search."""

from collections.abc import Collection
from typing import Any, Final

from libra.job.planning import plan_settings
from libra.job.resolved import Resolved, to_plain
from libra.planner.problem import Plan
from sim.searches.setups import (
    COST_ROUTER,
    KEEPABLE,
    KV_AWARE,
    LENDING,
    MECHANISMS,
    Mechanism,
    Setup,
    kept_settings,
)

AS_GIVEN: Final = "as given"


class GivenSetup(Setup):
    """The user's original setup, as a search candidate.

    It runs with the user's own config, and its fields only describe that config. It can therefore have
    settings that no generated candidate has.
    """

    __slots__ = ()

    def __str__(self) -> str:
        return f"given setup: {Setup.__str__(self)}"


def given_setup(given: Resolved) -> GivenSetup:
    """Build a setup from the user's own placement, concurrency, optimizations and weight sync mode."""
    experiment, rollout = given.experiment, given.experiment.heterogeneous_rollout
    sizes, dedicated = rollout.tp_list(), experiment.dedicated_replicas
    lent = tuple(size for number, size in enumerate(sizes) if dedicated and number not in dedicated)
    own = [sizes[number] for number in dedicated] or sizes
    plan = Plan(experiment.train_layout(), tuple(sorted(own, reverse=True)), rollout.attention_dp)
    return GivenSetup(
        plan,
        colocated=experiment.colocate and not dedicated,
        concurrency=experiment.max_concurrent_rollouts,
        mechanisms=_mechanisms(given),
        lent_tp=lent,
        sync=experiment.cost.sync.mode,
    )


def given_settings(given: Resolved) -> dict[str, Any]:
    """Return config overrides that state the user's original setup explicitly, as for any candidate."""
    experiment, planner = given.experiment, given.experiment.global_resource_planner
    if planner.enabled and planner.initial_allocation_strategy != "configured":
        return {}  # The run chooses its initial placement itself.
    settings = plan_settings(given_setup(given).plan)
    del settings["trainer.micro_batch_tokens"]
    settings["heterogeneous_rollout.instances"] = to_plain(experiment.heterogeneous_rollout.instances)
    limits = {"colocate": experiment.colocate, "max_concurrent_rollouts": experiment.max_concurrent_rollouts}
    return settings | limits


def is_static(given: Resolved, keep: Collection[str]) -> bool:
    """Return whether the experiment qualifies for a `--static` search.

    It must not replan or use any optimization that such a search disables.

    Args:
        keep: The settings that the search leaves unchanged.
    """
    kept = {KEEPABLE[name] for name in kept_settings(given, keep)}
    return _mechanisms(given) <= kept and not given.experiment.global_resource_planner.enabled


def _mechanisms(given: Resolved) -> frozenset[Mechanism]:
    kinds = {each.entry.kind for each in given.policies.values()}
    found = {each for each in MECHANISMS if each.is_on(given)}
    found |= {each for each in (KV_AWARE, COST_ROUTER) if each.name in kinds}
    found |= {LENDING} if given.experiment.dedicated_replicas else set()
    if "share_prompts" in kept_settings(given, ()):  # The other setups do not list this default either.
        found.discard(KEEPABLE["share_prompts"])
    return frozenset(found)
