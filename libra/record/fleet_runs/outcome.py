"""The outcome of a fleet's run, in the form that both drivers give it."""

from collections.abc import Mapping
from dataclasses import dataclass
from math import nan
from typing import Protocol

from libra.core.ids import EndReason, Word
from libra.record.fleet_runs.timeline import Share, Timeline


class Standing(Word):
    """How far a pipeline is, and at last how it ended. STOPPED: a real one that was interrupted."""

    BUILDING = "building"
    RUNNING = "running"
    FINISHED = "finished"
    FAILED = "failed"
    STOPPED = "stopped"


@dataclass(slots=True)
class StepTimes:
    """When a step's rollout and training got on, in s; nan where they did not.

    demand_s: its rollout was wanted. rolled_out_s: all trajectories were there. asked_s, granted_s: the trainer's
    GPUs. trained_s, published_s, ended_s: the train step, the weights in host memory, the GPUs given back.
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
    """One pipeline's part. reason: why it failed. steps: by number."""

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
    """What came of it. problem: why it did not come to its end, in one line; empty where it did."""

    reason: EndReason
    end_s: float
    num_gpus: int
    seats: Mapping[str, PipelineRun]
    timeline: Timeline
    shares: tuple[Share, ...]
    problem: str = ""
    _warnings: tuple[str, ...] = ()

    @property
    def warnings(self) -> tuple[str, ...]:
        """What the run warns of, one line each."""
        return self._warnings
