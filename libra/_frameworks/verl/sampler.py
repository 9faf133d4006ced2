"""Reads verl's two limits of asynchrony: the batches that start ahead, and its sampler's limit on their age."""

from dataclasses import replace
from math import ceil
from typing import Final

from libra._frameworks.job import MAX_STALENESS, Mode
from libra._frameworks.settings import Settings
from libra._frameworks.verl.keys import V1
from libra.core._asynchrony import NO_AGE_LIMIT, plain_number

THRESHOLD: Final = f"{V1}sampler.max_off_policy_threshold"
STRATEGY: Final = f"{V1}sampler.max_off_policy_strategy"
_USUAL_THRESHOLD: Final = 8


def batches_of(settings: Settings, key: str, default: float) -> float:
    """Return a number of batches, which is an integer if it is whole."""
    return plain_number(settings.number(key, default, MAX_STALENESS))


def sampled_mode(settings: Settings, ahead: float, *, colocate: bool) -> Mode:
    """Return the mode of a V1 trainer that starts so many batches ahead, under the job's own sampler."""
    drops = settings.text(STRATEGY, "drop") != "wait"
    if THRESHOLD in settings and not settings.peek(THRESHOLD):
        settings.text(THRESHOLD)  # It counts as read.
        max_age, drops = NO_AGE_LIMIT, False
    else:
        # The threshold counts the current version.
        max_age = settings.count(THRESHOLD, _USUAL_THRESHOLD, NO_AGE_LIMIT) - 1
    if not ahead:
        return Mode(colocate)
    if max_age == ahead and not drops:
        return Mode(colocate, ahead, in_flight=True)
    return Mode(colocate, ahead, in_flight=True, max_age=max_age, drops=drops)


def exceeds_age_limit(mode: Mode) -> bool:
    """Return whether more starts ahead than the trainer can take within the age limit."""
    return mode.max_age is not None and mode.staleness > mode.max_age


def as_verl_runs(mode: Mode, notes: list[str]) -> Mode:
    """A sampler that waits never drops a finished group, however old, so its limit then does not hold."""
    if mode.drops or not exceeds_age_limit(mode):
        return mode
    age = ceil(mode.staleness)
    notes.append(
        f"more batches start ahead than the sampler's limit allows, so it is priced at an age of {age}"
    )
    return replace(mode, max_age=age)
