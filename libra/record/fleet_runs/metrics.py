"""The result types and summary metrics of a fleet run, shared by the simulator and the executor."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from math import isnan, nan
from typing import Final, Protocol

import numpy as np

from libra.core.averages import mean
from libra.core.ids import EndReason, Word
from libra.record.fleet_runs.timeline import Share, Timeline, Use

_LEAST_OPEN: Final = 0.5
"""The minimum fraction of a time window in which a pipeline must have needed rollout GPUs for the window to
count toward the fairness metric.
"""


class Standing(Word):
    """The status of a pipeline. `STOPPED` means that a real (not simulated) pipeline was interrupted."""

    BUILDING = "building"
    RUNNING = "running"
    FINISHED = "finished"
    FAILED = "failed"
    STOPPED = "stopped"


@dataclass(slots=True)
class StepTimes:
    """The timestamps of one step's rollout and training in seconds, NaN for stages not reached.

    Attributes:
        demand_s: When the rollout was requested.
        rolled_out_s: When all trajectories were complete.
        asked_s: When the trainer's GPUs were requested.
        granted_s: When the trainer's GPUs were granted.
        trained_s: When the train step finished.
        published_s: When the weights reached host memory.
        ended_s: When the trainer's GPUs were released.
    """

    step: int
    num_trajectories: int
    demand_s: float = nan
    rolled_out_s: float = nan
    asked_s: float = nan
    granted_s: float = nan
    trained_s: float = nan
    published_s: float = nan
    ended_s: float = nan


class PipelineRun(Protocol):
    """The outcome of one pipeline in a run on a shared GPU pool.

    Attributes:
        reason: Why the pipeline failed, if it did.
        steps: The timestamps of each step, by step number.
    """

    @property
    def name(self) -> str: ...
    @property
    def standing(self) -> Standing: ...
    @property
    def reason(self) -> str: ...
    @property
    def steps(self) -> Mapping[int, StepTimes]: ...


@dataclass(frozen=True, slots=True)
class FleetRun:
    """The outcome of a run in which several RL pipelines share a GPU pool.

    Attributes:
        pipelines: Each pipeline's outcome, by name.
        problem: One line on why the run did not complete, or empty if it did.
        warnings: The run's warning messages, one line each.
    """

    reason: EndReason
    end_s: float
    num_gpus: int
    pipelines: Mapping[str, PipelineRun]
    timeline: Timeline
    shares: tuple[Share, ...]
    problem: str = ""
    warnings: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class PipelineMetrics:
    """Summary metrics of one RL pipeline in a run on a shared GPU pool.

    Attributes:
        step_s: The mean time per step, counted from the first rollout request to the last step's end.
        rollout_s: The mean rollout time per step.
        train_s: The mean training time per step, excluding `wait_s`.
        wait_s: The mean wait for trainer GPUs per step.
        unserved_s: The time per step with pending rollout work but no serving replica.
        gpu_h: The total GPU hours allocated.
        share: The rollout GPU time received, divided by the pipeline's weighted fair share of the pool.
        worst_share: The lowest such ratio in any time window.
    """

    pipeline_id: str
    standing: Standing
    reason: str
    num_steps: int
    num_trajectories: int
    step_s: float
    rollout_s: float
    train_s: float
    wait_s: float
    unserved_s: float
    gpu_h: float
    share: float
    worst_share: float


@dataclass(frozen=True, slots=True)
class FleetMetrics:
    """Summary metrics of a run in which several RL pipelines share a GPU pool.

    Attributes:
        num_moves: The number of times a rollout replica was woken or put to sleep.
        uses: The fraction of the pool's GPU time spent on each activity.
        trajectories_per_gpu_h: Trained trajectories per GPU hour of the whole pool.
        together_s: The time from when all pipelines had started until the first finished its last step.
        together_steps_per_h: Each pipeline's step rate during that time.
    """

    exit_reason: str
    end_s: float
    num_gpus: int
    num_moves: int
    uses: dict[str, float]
    trajectories_per_gpu_h: float
    together_s: float
    together_steps_per_h: dict[str, float]
    pipelines: tuple[PipelineMetrics, ...]


def fleet_metrics(run: FleetRun) -> FleetMetrics:
    """Compute the pool-wide and per-pipeline summary metrics of a fleet run."""
    pool_gpu_s = run.num_gpus * run.end_s or nan
    uses = dict.fromkeys(Use, 0.0)
    for (_, use), gpu_s in run.timeline.gpu_s.items():
        uses[use] += gpu_s / pool_gpu_s
    pipelines = tuple(_pipeline_metrics(run, pipeline) for pipeline in run.pipelines.values())
    begin_s, end_s = _overlap_period(run.pipelines.values())
    hours = (end_s - begin_s) / 3600.0 or nan
    return FleetMetrics(
        exit_reason=run.reason.value,
        end_s=run.end_s,
        num_gpus=run.num_gpus,
        num_moves=run.timeline.num_moves,
        uses={use.value: share for use, share in uses.items()},
        trajectories_per_gpu_h=sum(one.num_trajectories for one in pipelines) * 3600.0 / pool_gpu_s,
        together_s=end_s - begin_s,
        together_steps_per_h={
            name: _steps_between(pipeline, begin_s, end_s) / hours for name, pipeline in run.pipelines.items()
        },
        pipelines=pipelines,
    )


def _pipeline_metrics(run: FleetRun, pipeline: PipelineRun) -> PipelineMetrics:
    steps = _published_steps(pipeline)
    shares = [share for share in run.shares if share.pipeline_id == pipeline.name]
    due = sum(share.due_gpu_s for share in shares)
    gpu_s = sum(gpu_s for (name, _), gpu_s in run.timeline.gpu_s.items() if name == pipeline.name)
    return PipelineMetrics(
        pipeline_id=pipeline.name,
        standing=pipeline.standing,
        reason=pipeline.reason,
        num_steps=len(steps),
        num_trajectories=sum(step.num_trajectories for step in steps),
        step_s=(steps[-1].ended_s - steps[0].demand_s) / len(steps) if steps else nan,
        rollout_s=mean([step.rolled_out_s - step.demand_s for step in steps]),
        train_s=mean([step.ended_s - step.granted_s for step in steps]),
        wait_s=mean([step.granted_s - step.asked_s for step in steps]),
        unserved_s=sum(share.unserved_s for share in shares) / max(1, len(steps)),
        gpu_h=gpu_s / 3600.0,
        share=sum(share.had_gpu_s for share in shares) / due if due else nan,
        worst_share=worst_share(shares),
    )


def worst_share(shares: Iterable[Share]) -> float:
    """Return a pipeline's lowest ratio of received to fair-share GPU time in any time window.

    A window counts only if the pipeline needed rollout GPUs for at least half of it (`_LEAST_OPEN`). Return
    NaN if no window counts.
    """
    ratios = [
        share.ratio for share in shares if share.due_gpu_s and share.open_s >= _LEAST_OPEN * share.window_s
    ]
    return min(ratios, default=nan)


def _overlap_period(pipelines: Iterable[PipelineRun]) -> tuple[float, float]:
    """Return the start and end of the period in which all pipelines were running.

    The period ends as soon as any pipeline finishes its last step. Both times are equal if there was no
    overlap.
    """
    ends = [_step_boundaries(pipeline) for pipeline in pipelines]
    if not all(ends):
        return 0.0, 0.0
    begin_s, end_s = max(each[0] for each in ends), min(each[-1] for each in ends)
    return begin_s, max(begin_s, end_s)


def _steps_between(pipeline: PipelineRun, begin_s: float, end_s: float) -> float:
    """Return the number of steps between two times, counting partial steps fractionally."""
    ends = _step_boundaries(pipeline)
    first, last = np.interp([begin_s, end_s], ends, np.arange(len(ends))) if ends else (0.0, 0.0)
    return float(last - first)


def _step_boundaries(pipeline: PipelineRun) -> list[float]:
    """Return the time of the first rollout request and each step's end, or [] if no step finished."""
    steps = _published_steps(pipeline)
    return [steps[0].demand_s, *(step.ended_s for step in steps)] if steps else []


def _published_steps(pipeline: PipelineRun) -> list[StepTimes]:
    return [step for step in pipeline.steps.values() if not isnan(step.published_s)]
