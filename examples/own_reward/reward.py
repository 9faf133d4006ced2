"""An example of a reward function: see docs/training.md."""

import re


def score(response: str, answer: str) -> float:
    """Return 1 for the right word alone, a share of that if other words come with it, and -1 without it."""
    words = re.findall(r"[a-z]+", response.lower())
    return 1 / len(words) if answer in words else -1.0
