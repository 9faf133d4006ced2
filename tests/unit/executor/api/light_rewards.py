"""Rewards for calls of `executor.train`.

A reward's process imports the reward's module, which takes seconds for a test module.
"""

import json
from functools import wraps


def score(completions):
    return [len(each) for each in completions]


def wrapped(*, with_wraps):
    """Return a reward behind a wrapper that can take only plain values, and so not TRL's `trainer_state`."""

    def inner(completions):
        return [1.0] * len(completions)

    def wrapper(*args, **kwargs):
        return inner(*args, **json.loads(json.dumps(kwargs)))

    return wraps(inner)(wrapper) if with_wraps else wrapper


def failing():
    """Return an unnamed reward that raises."""
    return lambda response: 1 / 0
