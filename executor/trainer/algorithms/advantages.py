"""Advantage estimators, computed from a group's or the whole batch's rewards. Does not import torch."""

import functools
from collections.abc import Callable
from dataclasses import asdict, fields
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from executor.trainer.algorithms.plugin import Plugin
from libra.config.executor.trainer import ESTIMATORS, Traits
from libra.job.deriving.trainer import traits_of

Floats = NDArray[np.float64]
Integers = NDArray[np.int64]
_EQUAL_REWARDS: Final = 1e-8
"""The tolerance within which a group's rewards count as equal."""
_STD_FLOOR: Final = 1e-6


def group_advantages(
    rewards: Floats, group_ids: Integers, normalize_std: bool
) -> tuple[Floats, NDArray[np.bool_]]:
    """Compute GRPO advantages by subtracting each group's mean reward.

    If `normalize_std` is set, also divide by the group's population standard deviation.

    Returns:
        The advantages, and a mask of trajectories whose group has all-equal rewards and thus no learning
            signal.
    """
    _, member = np.unique(group_ids, return_inverse=True)
    sizes = np.bincount(member)
    means = np.bincount(member, rewards) / sizes
    centred = rewards - means[member]
    spread = np.zeros(len(sizes))
    np.maximum.at(spread, member, np.abs(centred))
    flat = (spread <= _EQUAL_REWARDS)[member]
    if normalize_std:
        stds = np.sqrt(np.bincount(member, centred**2) / sizes)
        centred = centred / (stds[member] + _STD_FLOOR)
    return np.where(flat, 0.0, centred), flat


def _rloo(rewards: Floats, **_: Any) -> Floats:
    """Compute RLOO advantages: each reward minus the mean of its group's others (arXiv:2402.14740)."""
    return rewards - (rewards.sum() - rewards) / (len(rewards) - 1)


def _reinforce_pp(rewards: Floats, lengths: Integers, **_: Any) -> Floats:
    """Compute REINFORCE++ advantages: rewards normalized over all generated tokens (arXiv:2501.03262).

    The normalization spans the whole batch, not one group.
    """
    if not lengths.any() or np.ptp(rewards[lengths > 0]) <= _EQUAL_REWARDS:
        return np.zeros_like(rewards)
    centred = rewards - np.average(rewards, weights=lengths)
    return centred / (np.sqrt(np.average(centred**2, weights=lengths)) + _STD_FLOOR)


_BUILT_IN: Final = {"rloo": _rloo, "reinforce_pp": _reinforce_pp}


def estimate(
    name: str, rewards: Floats, group_ids: Integers, lengths: Integers, normalize_std: bool
) -> tuple[Floats, NDArray[np.bool_], int]:
    """Compute each trajectory's advantage with the named estimator.

    Args:
        lengths: The number of trained tokens per trajectory.

    Returns:
        The advantages, a mask of the trajectories not to train on, and the number of groups whose equal
            rewards give no learning signal.

    Raises:
        UserError: If a custom estimator fails.
    """
    advantages, flat = group_advantages(rewards, group_ids, normalize_std and name == "grpo")
    if name in ("grpo", "dr_grpo"):
        return advantages, flat, len(np.unique(group_ids[flat]))
    function, traits = load_estimator(name)
    skipped, advantages = flat & traits.skips_equal_rewards, np.zeros(len(rewards))
    calls = np.zeros_like(group_ids) if traits.needs_whole_batch else group_ids
    for call in np.unique(calls[~skipped]):
        rows = calls == call
        advantages[rows] = function(rewards=rewards[rows], lengths=lengths[rows], group_ids=group_ids[rows])
    return advantages, skipped, len(np.setdiff1d(group_ids[flat], group_ids[~skipped & (advantages != 0)]))


@functools.cache
def load_estimator(name: str) -> tuple[Callable[..., Floats], Traits]:
    """Return an advantage estimator's function and its traits, such as needing the whole batch.

    `name` must not be `grpo` or `dr_grpo`, which `estimate` computes directly.

    Raises:
        UserError: If a custom estimator is invalid.
    """
    if name in _BUILT_IN:
        return _BUILT_IN[name], ESTIMATORS[name]
    plugin, traits = Plugin("advantage", name, ("rewards", "lengths", "group_ids")), traits_of(name)
    for each in fields(Traits):
        if (value := bool(getattr(plugin.function, each.name, False))) != asdict(traits)[each.name]:
            raise plugin.error(
                f"sets {each.name} where the simulator cannot read it; write "
                f"`{name.rpartition(':')[2]}.{each.name} = {value}` once, at the top level of that file"
            )
    return functools.partial(_checked, plugin), traits


def _checked(plugin: Plugin, **arguments: Any) -> Floats:
    rewards, returned = arguments["rewards"].tolist(), plugin(**arguments)
    try:
        advantages = np.asarray(returned, np.float64)
    except (TypeError, ValueError):
        advantages = np.array(np.nan)
    if advantages.shape != (len(rewards),) or not (np.abs(advantages) <= np.finfo(np.float32).max).all():
        raise plugin.error(
            f"returned {' '.join(repr(returned).split()):.80} for the rewards {rewards!s:.80}; return one finite "
            "number for each"
        )
    return advantages
