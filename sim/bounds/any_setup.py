"""Two limits on the makespan of a training run that do not depend on its split, TP sizes or router.

Both are for a run that trains on the first trajectories of its workload. docs/regret.md has the arguments.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from libra.workloads.table import WorkloadSource
from sim.bounds import makespan
from sim.bounds.work import WorkColumns
from sim.world.episodes import ChunkLists
from sim.world.plan import ReplicaPlan


@dataclass(frozen=True, slots=True)
class SetupBounds:
    """tail_s: the longest trajectories that the staleness bound puts one after another, each served alone.
    rollout_gpu_s: all tokens, each at the TP size where it is cheapest. context_tokens: that the steps train on."""

    tail_s: float
    rollout_gpu_s: float
    context_tokens: float


def setup_bounds(
    workload: WorkloadSource,
    replicas: Sequence[ReplicaPlan],
    *,
    batch_size: int,
    num_steps: int,
    staleness: int,
    tool_timeout_s: float,
) -> SetupBounds:
    """replicas: one of each TP size. Raises ValueError for too few trajectories, or too many turns."""
    count = batch_size * num_steps
    columns, num_read = WorkColumns(tool_timeout_s), 0
    while num_read < count and (chunk := workload.next_chunk()) is not None:
        columns.add(chunk, ChunkLists(chunk))
        num_read += chunk.num_trajectories
    work = columns.work()
    if work is None or num_read < count:
        raise ValueError(f"cannot bound {count} trajectories of a workload of which {num_read} were read")
    pieces = makespan._Pieces(work, replicas[0].spec)
    pools = [pool for replica in replicas for pool in makespan._pools([replica], pieces.amount)]
    gpu_s = pieces.values(pools, np.array([float(replica.tp) for replica in replicas]))
    longest_s = makespan.alone(work, pieces, pools)[:count].reshape(num_steps, batch_size).max(axis=1)
    version_s = [0.0]
    for batch, seconds in enumerate(longest_s.tolist()):
        version_s.append(max(version_s[-1], version_s[max(0, batch - staleness)] + seconds))
    return SetupBounds(version_s[-1], float(gpu_s[:, :count].sum()), float(work.longest_tokens[:count].sum()))
