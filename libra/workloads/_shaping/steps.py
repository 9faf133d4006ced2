"""Chooses which recorded steps a short run plays, and says what share of the job they are."""

import numpy as np

from libra.workloads.table import Ints


def num_played(steps: Ints, trained_groups: int | None) -> int | None:
    """Return how many recorded steps hold the groups of a run, or None if it needs all. steps: of each group."""
    sizes = np.unique(steps, return_counts=True)[1]
    needed = -(-(trained_groups or 0) * len(sizes) // len(steps))
    return needed if 0 < needed < len(sizes) else None


def sampled_turns(steps: Ints, count: int, rng: np.random.Generator) -> Ints:
    """Return when each group's step is played.

    One step is drawn from each of `count` equal stretches of the job, and these come first, in their own order. So a
    run meets the job's early and late lengths, and its history precedes it. The others follow, should more be needed.
    """
    ranks = np.unique(steps, return_inverse=True)[1]
    num_steps = int(ranks.max()) + 1
    drawn = [rng.choice(stretch) for stretch in np.array_split(np.arange(num_steps), count)]
    turn = count + rng.permutation(num_steps)
    turn[drawn] = np.arange(count)
    return turn[ranks]


def share_notes(steps: Ints, trained_groups: int | None, order: str) -> list[str]:
    """Return a note if the run plays only some of the recorded steps. steps: of each group."""
    if trained_groups is None or (count := num_played(steps, trained_groups)) is None:
        return []
    share = f"the run plays {trained_groups / len(steps):.0%} of the recorded rollouts"
    of_all = f"{count:,} of {len(np.unique(steps)):,} steps"
    if order == "file":
        return [f"{share}, the first {of_all}; workload.order=sample draws steps from the whole job"]
    return [f"{share}: {of_all}, drawn from the whole job" if order == "sample" else f"{share}, shuffled"]
