"""Builds realistically varying batches for timing asynchronous training steps.

Asynchronous step time depends on which batches get the groups with long responses, so a few identical batches
are not representative.
"""

import numpy as np

from libra.config.schema import ExperimentConfig
from libra.core.streams import stream
from libra.planner.history import GOLDEN, TrajectorySizes
from libra.workloads.table import Ints


def steady_groups(
    sizes: TrajectorySizes, experiment: ExperimentConfig, num_batches: int, batch_size: int
) -> Ints:
    """Choose the prompt groups for `num_batches` simulated batches, with a representative mix of lengths.

    The result is a [groups, samples] array of indices into `sizes`. `batch_size` is the simulated batch size,
    which may be smaller than the experiment's.
    """
    n_samples = experiment.n_samples
    siblings = np.argsort(sizes.prompt_tokens, kind="stable")
    groups = np.resize(siblings, (max(1, len(sizes) // n_samples), n_samples))
    rising = groups[np.argsort(sizes.output_tokens[groups].max(axis=1), kind="stable")]
    whole, part = experiment.batch_size // n_samples, batch_size // n_samples
    count = num_batches * whole
    ranks = ((np.arange(count) + 0.5) * len(rising) / count).astype(np.int64)
    rng = stream(experiment.seed, "advice.batches")
    batches = rng.permutation(ranks).reshape(num_batches, whole)
    if part < whole:
        waits = experiment.max_head_offpolicyness <= experiment.batches_ahead + 1
        batches = rng.permuted(_subsample(batches, part, keeps_longest=waits), axis=1)
    return rising[batches.ravel()]


def _subsample(batches: Ints, count: int, *, keeps_longest: bool) -> Ints:
    """Shrink each batch to `count` groups, spread evenly from shortest to longest.

    `keeps_longest` always retains the longest group, which sets the step time if the trainer waits for whole
    batches.
    """
    num_batches, whole = batches.shape
    offsets = (0.5 + GOLDEN * np.arange(num_batches)) % 1.0
    places = ((np.arange(count) + offsets[:, None]) * whole / count).astype(np.int64)
    if keeps_longest:
        places[:, -1] = whole - 1
    return np.take_along_axis(np.sort(batches, axis=1), places, axis=1)
