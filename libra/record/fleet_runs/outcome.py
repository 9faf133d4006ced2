"""The result types of a fleet run, shared by the simulator and the real executor."""

from collections.abc import Mapping
from dataclasses import dataclass
from math import nan
from typing import Protocol

from libra.core.ids import EndReason, Word
from libra.record.fleet_runs.timeline import Share, Timeline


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
    """

    reason: EndReason
    end_s: float
    num_gpus: int
    pipelines: Mapping[str, PipelineRun]
    timeline: Timeline
    shares: tuple[Share, ...]
    problem: str = ""
    _warnings: tuple[str, ...] = ()

    @property
    def warnings(self) -> tuple[str, ...]:
        """The run's warning messages, one line each."""
        return self._warnings
