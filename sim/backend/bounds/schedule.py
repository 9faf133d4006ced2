"""A lower bound on a run's makespan, given the batches that it trained on. README.md here has the proof."""

from dataclasses import dataclass

import numpy as np

from libra.workloads.table import Floats, Ints


@dataclass(frozen=True, slots=True)
class Samples:
    """The trajectories that a run trained on or, without a trainer, finished.

    Attributes:
        batch: The index of the train step that consumed each trajectory, or 0 without a trainer.
        num_resumed: An upper bound on how often each trajectory's generation was interrupted and resumed.
        max_staleness: The run's staleness bound.
    """

    trajectory_id: Ints
    batch: Ints
    num_resumed: Ints
    max_staleness: int


@dataclass(frozen=True, slots=True)
class Needs:
    """Lower bounds on the rollout time of each trajectory.

    Attributes:
        alone_s: The trajectory's latency if nothing else is served.
        work_s: The trajectory's compute divided by the combined throughput of all replicas.
    """

    alone_s: Floats
    work_s: Floats

    def by_batch(self, batch: Ints, num_batches: int) -> tuple[list[float], list[float]]:
        """Return each batch's longest trajectory latency and its total work, both in seconds.

        Args:
            batch: Each trajectory's batch index.
        """
        longest_s = np.zeros(num_batches)
        np.maximum.at(longest_s, batch, self.alone_s)
        return longest_s.tolist(), np.bincount(batch, self.work_s, num_batches).tolist()


def earliest_end_s(
    samples: Samples, whole: Needs, after_first_token: Needs, steps: list[tuple[float, float]]
) -> float:
    """Return a lower bound on the time at which the last train step ends.

    Args:
        whole: The minimum time to generate each trajectory from start to end.
        after_first_token: The same, counting only the part after its first output token.
        steps: For each train step, its duration and that of the streamed gradient accumulation before it.
    """
    longest_s, work_s = whole.by_batch(samples.batch, len(steps))
    window_longest_s, window_work_s = after_first_token.by_batch(samples.batch, len(steps))
    version_s = [0.0]  # The earliest time at which each weight version can exist.
    all_work_s = window_end_s = 0.0
    for batch, (train_s, streamed_s) in enumerate(steps):
        opens_s = version_s[max(0, batch - samples.max_staleness)]
        all_work_s += work_s[batch]
        window_end_s = max(window_end_s, opens_s) + window_work_s[batch]
        generated_s = max(longest_s[batch], all_work_s, opens_s + window_longest_s[batch], window_end_s)
        version_s.append(max(generated_s, version_s[-1] + streamed_s) + train_s)
    return version_s[-1]
