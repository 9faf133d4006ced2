"""Answers to all questions, and how good they are.

Three figures, as `route-accuracy` prints them: *hit*, the share of questions whose bucket was told
right; *agree*, the share where the expected rest and its P90 lie in one bucket, the condition under which C-MLFQ
moves a trajectory; and the hits among those.
"""

import math
from dataclasses import dataclass

import numpy as np

from libra.workloads.table import Floats, Ints


@dataclass(frozen=True)
class Answers:
    """Buckets by question: `guess`; those of the expected rest and of its P90 (`None`: only a bucket is told)."""

    guess: Ints
    mean: Ints | None
    p90: Ints | None


@dataclass(frozen=True)
class Score:
    """Shares, nan where there is none. hit_error: standard error of `hit`, with prompts as the independent units."""

    hit: float
    hit_error: float
    agree: float
    hit_agreed: float


def bucket_of(tokens: Floats, edges: tuple[float, ...]) -> Ints:
    """Bucket 0 up to and including edges[0], and so on."""
    return np.searchsorted(np.array(edges), tokens, side="left").astype(np.int64)


def score(answers: Answers, truth: Ints, prompt: Ints) -> Score:
    """Of all questions; at least one. prompt: of each question."""
    right = answers.guess == truth
    agree = hit_agreed = math.nan
    if answers.mean is not None and answers.p90 is not None:
        agreed = answers.mean == answers.p90
        agree = float(agreed.mean())
        hit_agreed = float((answers.mean == truth)[agreed].mean()) if agreed.any() else math.nan
    return Score(float(right.mean()), clustered_error(right.astype(np.float64), prompt), agree, hit_agreed)


def clustered_error(values: Floats, prompt: Ints) -> float:
    """Standard error of the mean of `values` where those of one prompt depend on each other."""
    _, index = np.unique(prompt, return_inverse=True)
    return float(np.sqrt((np.bincount(index, values - values.mean()) ** 2).sum()) / len(values))


def terciles(rest: Floats) -> tuple[float, ...]:
    """Edges of three buckets with a third of the questions each, to two digits; fewer where they coincide."""
    edges = [float(f"{np.quantile(rest, share):.2g}") for share in (1 / 3, 2 / 3)]
    return tuple(sorted(set(edges)))
