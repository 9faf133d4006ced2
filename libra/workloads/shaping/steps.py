"""Selection of the recorded train steps to replay in a run that is shorter than the trace."""

import numpy as np

from libra.workloads.table import Ints


def chosen_order(order: str, seed: int, num_groups: int, trained_groups: int | None) -> str:
    """Resolve `workload.order: auto`, under which only seed 0 plays a trace in order, and only if it plays it all."""
    if order != "auto":
        return order
    return "sample" if seed or 0 < (trained_groups or 0) < num_groups else "file"


def num_played(steps: Ints, trained_groups: int | None) -> int | None:
    """Return how many recorded train steps supply `trained_groups` groups, or None if all are needed.

    Args:
        steps: Each group's train step.
    """
    sizes = np.unique(steps, return_counts=True)[1]
    needed = -(-(trained_groups or 0) * len(sizes) // len(steps))
    return needed if 0 < needed < len(sizes) else None


def sampled_turns(steps: Ints, count: int, rng: np.random.Generator) -> Ints:
    """Sample a replay order for the recorded train steps, and return the position of each group's step.

    One step is sampled from each of `count` equal segments of the job, so that a short run sees both early
    and late lengths. These steps come first, in chronological order, so that policies learn only from earlier
    steps. The rest follow, in case more are needed.
    """
    ranks = np.unique(steps, return_inverse=True)[1]
    num_steps = int(ranks.max()) + 1
    drawn = [rng.choice(stretch) for stretch in np.array_split(np.arange(num_steps), count)]
    position = count + rng.permutation(num_steps)
    position[drawn] = np.arange(count)
    return position[ranks]


def share_notes(steps: Ints, trained_groups: int | None, order: str) -> list[str]:
    """Return a note if the run replays only some of the recorded train steps.

    Args:
        steps: Each group's train step.
    """
    if trained_groups is None or (count := num_played(steps, trained_groups)) is None:
        return []
    share = f"the run plays {trained_groups / len(steps):.0%} of the recorded rollouts"
    of_all = f"{count:,} of {len(np.unique(steps)):,} steps"
    how = {"file": f", the first {of_all}", "shuffle": ", shuffled"}
    return [share + how.get(order, f": {of_all}, drawn from the whole job")]
