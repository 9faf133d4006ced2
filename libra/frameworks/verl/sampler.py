"""Parsing of verl's staleness limits: how far rollout runs ahead, and how old a sample may be."""

from dataclasses import replace
from math import ceil
from typing import Final

from libra.core.asynchrony import NO_AGE_LIMIT, plain_number
from libra.frameworks.job import MAX_STALENESS, Mode
from libra.frameworks.settings import Settings
from libra.frameworks.verl.keys import V1

THRESHOLD: Final = f"{V1}sampler.max_off_policy_threshold"
STRATEGY: Final = f"{V1}sampler.max_off_policy_strategy"
_DEFAULT_THRESHOLD: Final = 8


def batches_of(settings: Settings, key: str, default: float) -> float:
    """Read a possibly fractional number of batches, as an int if it is whole."""
    return plain_number(settings.number(key, default, MAX_STALENESS))


def sampled_mode(settings: Settings, ahead: float, *, colocate: bool) -> Mode:
    """Return the rollout/training schedule under verl's `trainer.v1`, with the job's sample age limit.

    Args:
        ahead: How many batches rollout may start ahead of training.
    """
    drops = settings.text(STRATEGY, "drop") != "wait"
    if THRESHOLD in settings and not settings.peek(THRESHOLD):
        settings.text(THRESHOLD)  # Mark the key as read.
        max_age, drops = NO_AGE_LIMIT, False
    else:
        # The threshold includes the current weight version.
        max_age = settings.count(THRESHOLD, _DEFAULT_THRESHOLD, NO_AGE_LIMIT) - 1
    if not ahead:
        return Mode(colocate)
    if max_age == ahead and not drops:
        return Mode(colocate, ahead, in_flight=True)
    return Mode(colocate, ahead, in_flight=True, max_age=max_age, drops=drops)


def exceeds_age_limit(mode: Mode) -> bool:
    """Return whether rollout runs so far ahead of training that samples exceed `mode.max_age` steps."""
    return mode.max_age is not None and mode.staleness > mode.max_age


def as_verl_runs(mode: Mode, notes: list[str]) -> Mode:
    """Return the schedule with `max_age` raised to the sample staleness that verl really reaches.

    verl's "wait" sampler never drops a finished group, so samples can be older than the configured limit. Any
    change is reported in `notes`.
    """
    if mode.drops or not exceeds_age_limit(mode):
        return mode
    age = ceil(mode.staleness)
    notes.append(
        f"more batches start ahead than the sampler's limit allows, so it is modelled at an age of {age}"
    )
    return replace(mode, max_age=age)
