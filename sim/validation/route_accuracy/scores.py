"""Scores predictions of a trajectory's remaining-length bucket, as `route-accuracy` prints them."""

import math
from dataclasses import dataclass

import numpy as np

from libra.workloads.table import Floats, Ints


@dataclass(frozen=True)
class Answers:
    """The predicted remaining-length bucket (`guess`) at each tool return.

    `mean` and `p90` are the buckets of the predicted mean and P90, or None if the predictor gives only a
    bucket.
    """

    guess: Ints
    mean: Ints | None
    p90: Ints | None


@dataclass(frozen=True)
class Score:
    """The accuracy of a remaining-length predictor, as fractions that are NaN if undefined.

    Attributes:
        hit: How often the predicted bucket is correct.
        hit_error: The standard error of `hit`, clustered by prompt.
        agree: How often the predicted mean and P90 share a bucket, which C-MLFQ requires to move a
            trajectory.
        hit_agreed: The accuracy in those cases.
    """

    hit: float
    hit_error: float
    agree: float
    hit_agreed: float


def bucket_of(tokens: Floats, edges: tuple[float, ...]) -> Ints:
    """Return the bucket index of each token count. `edges` are inclusive upper bounds."""
    return np.searchsorted(np.array(edges), tokens, side="left").astype(np.int64)


def score(answers: Answers, truth: Ints, prompt: Ints) -> Score:
    """Score predicted length buckets against `truth`, which must not be empty.

    `prompt` holds each prediction's prompt ID.
    """
    right = answers.guess == truth
    agree = hit_agreed = math.nan
    if answers.mean is not None and answers.p90 is not None:
        agreed = answers.mean == answers.p90
        agree = float(agreed.mean())
        hit_agreed = float((answers.mean == truth)[agreed].mean()) if agreed.any() else math.nan
    return Score(float(right.mean()), clustered_error(right.astype(np.float64), prompt), agree, hit_agreed)


def clustered_error(values: Floats, prompt: Ints) -> float:
    """Return the standard error of the mean of `values`, clustered by prompt."""
    _, index = np.unique(prompt, return_inverse=True)
    return float(np.sqrt((np.bincount(index, values - values.mean()) ** 2).sum()) / len(values))


def terciles(rest: Floats) -> tuple[float, ...]:
    """Return the terciles of the remaining lengths, to two significant digits and deduplicated.

    They are the edges of three buckets with a third of the test cases each, or of fewer if edges coincide.
    """
    edges = [float(f"{np.quantile(rest, share):.2g}") for share in (1 / 3, 2 / 3)]
    return tuple(sorted(set(edges)))
