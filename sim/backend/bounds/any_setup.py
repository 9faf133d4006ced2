"""Lower bounds on a training run's makespan that hold for any GPU split, TP sizes and router.

They assume that the run trains on the first trajectories of its workload. README.md here has the derivations.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from libra.config.schema import ExperimentConfig
from libra.cost.training.step_time import TrainCost
from libra.workloads.shaping.groups import in_equal_groups
from libra.workloads.table import Floats, WorkloadSource
from sim.backend.bounds import makespan
from sim.backend.bounds.work import Work, WorkColumns, best_token_times
from sim.backend.episodes import ChunkLists
from sim.backend.plan import ReplicaPlan
from sim.engine.clock import TICKS_PER_S

PATH_WEIGHTS: Final = (0.0, 0.01, 0.02, 0.035, 0.05, 0.075, 0.1, 0.15, 0.2, 0.3, 0.5, 0.7, 1.0)
FIXED_SHARES: Final = (0.5, 0.75, 1.0)
"""The fractions of an engine step's fixed time to charge to the critical path.

The bound that combines critical path and GPU time tries each fraction with each weight of the path in
`PATH_WEIGHTS`. Every pair gives a valid bound.
"""
_MANY_TOKENS: Final = 1e10
"""A token count so large that a train step's time per token equals that of full micro-batches."""


class SetupBounds(NamedTuple):
    """Lower bounds on a run's makespan that hold for any GPU split, TP sizes and router.

    If the staleness bound is above 0, only `work_s` is a true bound and the others are estimates. If the run
    enables sandbox prewarming (`start_ahead`), all four account for it.

    Attributes:
        tail_s: The critical path: the time to generate and train on the longest trajectories of batches that
            the staleness bound keeps from overlapping. Each is served alone.
        work_s: The time to process all tokens at their minimum GPU cost.
        joint_s: A bound that combines `tail_s` and `work_s`, and is at least as large as either.
        started_ahead_s: The value that `joint_s` would have with sandbox prewarming.
    """

    tail_s: float
    work_s: float
    joint_s: float
    started_ahead_s: float


def setup_bounds(
    workload: WorkloadSource,
    replicas: Sequence[ReplicaPlan],
    trainers: Sequence[TrainCost],
    experiment: ExperimentConfig,
    *,
    tool_timeout_s: float,
) -> SetupBounds:
    """Compute lower bounds on the experiment's makespan over all GPU splits, TP sizes and routers.

    Args:
        replicas: One replica of each TP size.
        trainers: The cost model of every trainer layout.

    Raises:
        ValueError: If there are too few trajectories or too many turns, or the run uses speculative decoding
            or shared prompts.
    """
    if any(replica.cost.speculates for replica in replicas) or experiment.trainer.share_prompts:
        raise ValueError(
            "the bounds assume one token per step, and train every token; turn both mechanisms off"
        )
    work, is_equal = _read_first_trajectories(
        workload, experiment.total_steps * experiment.batch_size, tool_timeout_s
    )
    is_skipped = is_equal & experiment.cost.train.skip_equal_rewards
    tokens = np.where(is_skipped, 0.0, work.longest_tokens)
    started = replace(work, begin_s=np.zeros_like(work.begin_s))
    ahead = _bounds_s(started, tokens, replicas, trainers, experiment)
    own = ahead if experiment.start_ahead.enabled else _bounds_s(work, tokens, replicas, trainers, experiment)
    return SetupBounds(*own, ahead[-1])


def _bounds_s(
    work: Work,
    trained_tokens: Floats,
    replicas: Sequence[ReplicaPlan],
    trainers: Sequence[TrainCost],
    experiment: ExperimentConfig,
) -> tuple[float, float, float]:
    """Return makespan lower bounds from the critical path, from the total work, and from both combined.

    Args:
        trained_tokens: The number of tokens that the trainer processes for each trajectory.
    """
    shape = (experiment.total_steps, experiment.batch_size // experiment.n_samples, experiment.n_samples)
    staleness = min(experiment.max_head_offpolicyness, experiment.total_steps)
    num_gpus = experiment.cluster.num_gpus
    pieces = makespan.Pieces(work, replicas[0].spec)
    pools = [pool for replica in replicas for pool in makespan.pools_of([replica], pieces.amount)]
    gpu_shares = np.array([replica.tp / num_gpus for replica in replicas])

    def by_batch(values: Floats) -> Floats:
        """Reshape one value per trajectory to [batches, groups, samples]."""
        return values[: np.prod(shape)].reshape(shape)

    group_tokens = by_batch(trained_tokens).sum(axis=2)
    tail_s = _tails_s(by_batch(makespan.alone(work, pieces, pools)).max(axis=2), group_tokens, trainers)
    batch_tokens = group_tokens.sum(axis=1)
    # Equal batches minimize the attention cost, and above staleness 0, groups can move between batches.
    equal_tokens = np.full(len(batch_tokens), batch_tokens.mean())
    equal_s = _train_gpu_s(trainers, equal_tokens, experiment.batch_size) / num_gpus
    train_s = equal_s if staleness else _train_gpu_s(trainers, batch_tokens, experiment.batch_size) / num_gpus
    rollout_s = by_batch(pieces.values(pools, gpu_shares).sum(axis=0)).sum(axis=(1, 2))
    work_s = float((equal_s + rollout_s).sum())

    outside_s = by_batch(work.begin_s + work.tool_s) + _min_train_s(trainers, group_tokens)[:, :, None]
    joint_s, batches_s = max(_chain_s(tail_s, staleness), work_s), np.maximum(tail_s, train_s + rollout_s)
    for weight, values, extra in _joint_costs(pieces, pools, gpu_shares):
        all_s = (1 - weight) * train_s + by_batch(values).sum(axis=(1, 2))
        # If other trajectories start from this one's context, they may compute it in steps off its path.
        path_s = (weight * outside_s + by_batch(np.where(work.is_source, 0.0, extra))).max(axis=(1, 2))
        joint_s = max(joint_s, float(all_s.sum()) + _chain_s(path_s, staleness))
        batches_s = np.maximum(batches_s, all_s + path_s)
    if not staleness:  # Batches do not overlap, so each can use its own best grid point.
        joint_s = max(joint_s, float(batches_s.sum()))
    return _chain_s(tail_s, staleness), work_s, joint_s


def _read_first_trajectories(
    workload: WorkloadSource, count: int, tool_timeout_s: float
) -> tuple[Work, NDArray[np.bool_]]:
    """Read at least `count` trajectories, and return their work and a mask of those in equal-reward groups."""
    columns, num_read = WorkColumns(tool_timeout_s), 0
    is_equal: list[NDArray[np.bool_]] = []
    while num_read < count and (chunk := workload.next_chunk()) is not None:
        columns.add(chunk, ChunkLists(chunk))
        is_equal.append(in_equal_groups(chunk))
        num_read += chunk.num_trajectories
    work = columns.work()
    if work is None or num_read < count:
        raise ValueError(f"cannot bound {count} trajectories of a workload of which {num_read} were read")
    return work, np.concatenate(is_equal)


def _chain_s(batches_s: Floats, staleness: int) -> float:
    """Return the duration of the longest chain of batches that the staleness bound keeps from overlapping."""
    # The first `staleness` + 1 batches all start at version 0, and each has until version `staleness` + 1.
    version_s = [0.0] * (staleness + 1) + [float(batches_s[: staleness + 1].max())]
    for seconds in batches_s[staleness + 1 :].tolist():
        version_s.append(max(version_s[-1], version_s[-1 - staleness] + seconds))
    return version_s[-1]


def _tails_s(groups_s: Floats, tokens: Floats, trainers: Sequence[TrainCost]) -> Floats:
    """Return a lower bound on each batch's duration, based on its slowest groups.

    Once a group finishes, the trainer must still process it and all slower groups.

    Args:
        groups_s: The earliest time at which each group can finish, [batches, groups].
    """
    latest_first = np.argsort(-groups_s, axis=1)
    later_tokens = np.take_along_axis(tokens, latest_first, axis=1).cumsum(axis=1)
    ends_s = np.take_along_axis(groups_s, latest_first, axis=1)
    return (ends_s + _min_train_s(trainers, later_tokens)).max(axis=1)


def _train_gpu_s(trainers: Sequence[TrainCost], tokens: Floats, batch_size: int) -> Floats:
    """Return the GPU-seconds of a train step for each token count, using the most efficient layout."""

    def gpu_s(trainer: TrainCost, count: float) -> float:
        update_s, token_s = _step_parts_s(trainer, count / batch_size)
        return trainer.layout.num_gpus * (update_s * (count > 0) + token_s * count)

    return np.array([min(gpu_s(each, count) for each in trainers) for count in tokens.tolist()])


def _min_train_s(trainers: Sequence[TrainCost], tokens: Floats) -> Floats:
    """Return the minimum time to train on each token count and update the weights, ignoring attention.

    The fastest trainer layout is chosen separately for each count. Waiting for the tokens is excluded.
    """
    parts = [_step_parts_s(each, 0.0) for each in trainers]
    return np.minimum.reduce([update_s * (tokens > 0) + token_s * tokens for update_s, token_s in parts])


def _step_parts_s(trainer: TrainCost, sequence_tokens: float) -> tuple[float, float]:
    """Return a train step's fixed time for the weight update, and its time per token in full micro-batches."""
    step = trainer.step(_MANY_TOKENS, sequence_tokens)
    update_s = step.fixed_s + step.dp_comm_s + step.optimizer_s
    return update_s, (step.total_s - update_s) / _MANY_TOKENS


def _joint_costs(
    pieces: makespan.Pieces, pools: Sequence[makespan.Pool], gpu_shares: Floats
) -> Iterator[tuple[float, Floats, Floats]]:
    """Yield trajectory costs for a makespan bound that is a weighted sum of GPU time and critical path.

    An engine step that serves the critical path counts toward both terms. The path pays the step's fixed
    time, so other tokens can join that step at their marginal cost, or run elsewhere at full cost.

    Yields:
        For each choice of the bound's parameters: the critical path's weight, each trajectory's cost, and its
            extra cost if it is on the path.
    """
    for share in FIXED_SHARES:
        joining: list[makespan.Pool] = []
        on_path: list[makespan.Pool] = []
        for pool in pools:
            fixed_s = share * min(pool.cost.least, *pool.cost.base[1:]) / TICKS_PER_S
            token_times = best_token_times(pool.cost, pool.spec, pieces.amount, fixed_s)
            joining.append(replace(pool, token_times=token_times))
            on_path.append(
                replace(
                    pool, token_times=replace(token_times, per_decode_s=token_times.per_decode_s + fixed_s)
                )
            )
        for weight in PATH_WEIGHTS:
            off = (1 - weight) * gpu_shares
            values = pieces.values([*pools, *joining], np.concatenate([off, off + weight]))
            yield weight, values.sum(axis=0), pieces.values(on_path, off + weight)[0] - values[0]
