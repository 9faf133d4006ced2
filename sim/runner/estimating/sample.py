"""Decides whether a job's first steps can stand for the whole job, and makes them representative."""

from dataclasses import dataclass
from math import ceil, inf, lcm, sqrt
from typing import Final

import numpy as np

from libra.config.schema import ExperimentConfig
from libra.core.ids import Supply
from libra.job.resolved import Resolved
from libra.job.workload import opened_workload
from libra.workloads.environment import EnvironmentWorkload, prompt_limit
from libra.workloads.opening import trace_of
from libra.workloads.shaping.epochs import LimitedSource
from libra.workloads.shaping.groups import group_sizes
from libra.workloads.shaping.representative import RepresentativeSource, durations_s, first_groups
from libra.workloads.synthetic import PresetWorkload, SyntheticSource
from libra.workloads.table import Chunk, WorkloadSource
from sim.backend.config import FaultConfig
from sim.runner.run_checks import history_readers

SHORT: Final = "it is short"

_FEWEST_CYCLES: Final = 3
_FEWEST_STEPS: Final = 5
_FEWEST_GROUPS: Final = 128
"""The cycles, steps and groups that a fit needs, after the first cycle."""

_BLOCK_STEPS: Final = (4, 16)
"""The least and most steps in a stratified block of `_FEWEST_GROUPS`. A block spreads slow groups more evenly than
chance does, and blocks of 32 groups made jobs up to 4 % too slow.
"""

_SAMPLE_STEPS: Final = 16
_SAMPLE_GROUPS: Final = 2_048
"""The steps or groups, whichever are more, that stand for a job of a preset. A table is used whole."""

_DRIFT_GROUPS: Final = 32
_DRIFT: Final = 0.15
_DRIFT_ERRORS: Final = 4.0
"""Lengths drift if a job's first and last thirds differ by this fraction, and by this many standard errors.
Fewer groups than `_DRIFT_GROUPS` cannot show that.
"""


def period_of(experiment: ExperimentConfig) -> int:
    """Return the number of steps after which a job's weight syncs, drains and evaluations repeat."""
    workload = experiment.workload
    evaluation = workload.evaluation if isinstance(workload, EnvironmentWorkload) else None
    interval = evaluation.interval_steps if evaluation else 0
    intervals = (each for each in (interval, experiment.drain_interval) if 0 < each < experiment.total_steps)
    return lcm(experiment.sync_interval, *intervals)


def fewest_steps(experiment: ExperimentConfig, cycle: int = 0) -> int:
    """Return the fewest steps from which a job is estimated.

    Args:
        cycle: The most steps that a sample has stayed in the job. The default is what its limits suggest.
    """
    cycle, period = cycle or ceil(experiment.batches_ahead) + 1, period_of(experiment)
    steps = max(
        _FEWEST_CYCLES * cycle, _FEWEST_STEPS, ceil(_FEWEST_GROUPS / _step_groups(experiment)), period
    )
    return cycle + steps + period - 1


def reason_for_whole(job: Resolved) -> str:
    """Return why the job's config rules out an estimate, or "" if it does not."""
    experiment, workload = job.experiment, _played(job.experiment)
    faults, sources = job.private["sim"].faults, job.sources().values() if job.spec.mix else ()
    reasons = {
        "it trains nothing": not experiment.training,
        "it has faults": faults != FaultConfig(),
        "it may change its GPUs": "planning" in job.policies,
        "its lengths drift": isinstance(workload, PresetWorkload) and workload.drift is not None,
        "a source of its mix may change, end or be evaluated": any(map(_varies, sources)),
        SHORT: experiment.total_steps <= 2 * fewest_steps(experiment),
    }
    return next((reason for reason, holds in reasons.items() if holds), "")


def expected_steps(job: Resolved) -> int:
    """Return about how many steps an estimate of the job simulates."""
    return job.experiment.total_steps if reason_for_whole(job) else 2 * fewest_steps(job.experiment)


@dataclass(frozen=True, slots=True)
class Sample:
    """The groups that stand for a whole job.

    Attributes:
        groups: The groups, in the job's order.
        supply: The number of groups after which the job's prompts end, which may be infinite.
        unfit: Why the job's first steps cannot stand for it, or "".
    """

    groups: Chunk | None
    supply: float
    unfit: str

    @property
    def length(self) -> float:
        """The mean output tokens of a trajectory."""
        assert self.groups is not None
        return float(self.groups.output_tokens.sum()) / self.groups.num_trajectories


def sample_of(job: Resolved, source: WorkloadSource) -> Sample:
    """Read the groups that stand for the job from its workload `source`."""
    experiment, trace = job.experiment, trace_of(source)
    if source.supply is Supply.PUSH:
        return Sample(None, 0, "its prompts arrive at their own times")
    step_groups = _step_groups(experiment)
    size = max(_SAMPLE_GROUPS, _SAMPLE_STEPS * step_groups)
    if not isinstance(trace, SyntheticSource):
        size = max(size, _epoch_groups(job))
    groups = first_groups(source, int(min(size, experiment.total_steps * step_groups)))
    if groups is None:
        return Sample(None, 0, "it has no prompts")
    unfit = ""
    if _drifts(groups):
        unfit = "its lengths drift"
    elif history_readers(job) and _prompts_return(job, groups):
        unfit = "its prompts return, and a policy may learn from that"
    return Sample(groups, _supply(job), unfit)


def representative(source: WorkloadSource, groups: Chunk, experiment: ExperimentConfig) -> WorkloadSource:
    """Return a source that plays `groups`, which were read from `source`, in stratified blocks of steps."""
    step_groups = _step_groups(experiment)
    block_steps = int(np.clip(ceil(_FEWEST_GROUPS / step_groups), *_BLOCK_STEPS))
    return RepresentativeSource(source, groups, block_steps * step_groups, experiment.seed)


def _step_groups(experiment: ExperimentConfig) -> int:
    return experiment.batch_size // experiment.n_samples


def _played(experiment: ExperimentConfig) -> object:
    workload = experiment.workload
    return workload.simulated if isinstance(workload, EnvironmentWorkload) else workload


def _varies(source: Resolved) -> bool:
    workload, played = source.experiment.workload, _played(source.experiment)
    settings = (getattr(played, name, None) for name in ("drift", "num_epochs"))
    return any(settings) or bool(prompt_limit(workload) or getattr(workload, "evaluation", None))


def _epoch_groups(job: Resolved) -> float:
    """Return the number of groups in one pass over the job's prompts."""
    if isinstance(workload := _played(job.experiment), PresetWorkload):
        return workload.num_prompts or inf
    source = opened_workload(job)
    return len(group_sizes(source.trace if isinstance(source, LimitedSource) else source))


def _supply(job: Resolved) -> float:
    num_epochs = getattr(_played(job.experiment), "num_epochs", None)
    return min(
        num_epochs * _epoch_groups(job) if num_epochs else inf, prompt_limit(job.experiment.workload) or inf
    )


def _prompts_return(job: Resolved, groups: Chunk) -> bool:
    experiment, workload = job.experiment, _played(job.experiment)
    if isinstance(workload, PresetWorkload):
        num_groups = experiment.total_steps * _step_groups(experiment)
        return (workload.num_prompts or inf) < num_groups or (workload.num_epochs or 1) > 1
    return len(np.unique(groups.prompt_id)) < len(np.unique(groups.group_id))


def _drifts(groups: Chunk) -> bool:
    index = np.unique(groups.group_id, return_inverse=True)[1]
    means = np.bincount(index, durations_s(groups)) / np.bincount(index)
    if len(means) < _DRIFT_GROUPS:
        return False
    first, _, last = np.array_split(means, 3)
    error = sqrt(first.var() / len(first) + last.var() / len(last))
    return bool(abs(last.mean() - first.mean()) > max(_DRIFT * means.mean(), _DRIFT_ERRORS * error))
