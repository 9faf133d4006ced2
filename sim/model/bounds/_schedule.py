"""Chains a run's own batches into a lower bound on its makespan. README.md here has the proof."""

from dataclasses import dataclass

import numpy as np

from libra.workloads.table import Floats, Ints


@dataclass(frozen=True, slots=True)
class Samples:
    """The trajectories that a run trained on or, without a trainer, finished.

    batch: the index of the train step that consumed each, or 0 without a trainer. num_resumed: at most how often its
    turns were resumed. max_staleness: the run's staleness bound.
    """

    trajectory_id: Ints
    batch: Ints
    num_resumed: Ints
    max_staleness: int


@dataclass(frozen=True, slots=True)
class Needs:
    """The least seconds of each sample when it is served alone, and as its share of the work of all replicas."""

    alone_s: Floats
    work_s: Floats

    def by_batch(self, batch: Ints, num_batches: int) -> tuple[list[float], list[float]]:
        """Return each batch's longest sample and its total work."""
        longest_s = np.zeros(num_batches)
        np.maximum.at(longest_s, batch, self.alone_s)
        return longest_s.tolist(), np.bincount(batch, self.work_s, num_batches).tolist()


def earliest_end_s(
    samples: Samples, whole: Needs, after_first_token: Needs, steps: list[tuple[float, float]]
) -> float:
    """Return the time before which the last train step cannot end.

    whole: counted from the start of the run. steps: the seconds of each step, and of the accumulation before it.
    """
    longest_s, work_s = whole.by_batch(samples.batch, len(steps))
    window_longest_s, window_work_s = after_first_token.by_batch(samples.batch, len(steps))
    version_s = [0.0]  # when each version exists at the earliest
    all_work_s = window_end_s = 0.0
    for batch, (train_s, streamed_s) in enumerate(steps):
        opens_s = version_s[max(0, batch - samples.max_staleness)]
        all_work_s += work_s[batch]
        window_end_s = max(window_end_s, opens_s) + window_work_s[batch]
        generated_s = max(longest_s[batch], all_work_s, opens_s + window_longest_s[batch], window_end_s)
        version_s.append(max(generated_s, version_s[-1] + streamed_s) + train_s)
    return version_s[-1]
