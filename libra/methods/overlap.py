"""Overlap: with stale samples, train early on shared GPUs, and so pack rollout onto fewer replicas.

A colocated trainer with `stream_training` otherwise takes its GPUs back just in time, and until then all replicas
decode tiny batches. Use `OverlapTraining` with `stream_training`, and `ReadyFirst` with `start_ahead`. Neither drops,
skips or resamples anything. The idea is Libra's own.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any

from libra import api
from libra.methods.pace import PaceAdmission


@dataclass(frozen=True)
class OverlapConfig(api.TrainLoopConfig):
    horizon: float = 1.3
    """The trainer takes the GPUs that work off its complete groups in this many times the first step's duration."""

    def __post_init__(self) -> None:
        super().__post_init__()
        if not self.horizon > 0:
            raise ValueError(f"horizon must be positive, got {self.horizon}")


class OverlapTraining(api.TrainLoop):
    """Expects every batch soon, whatever its stragglers do."""

    def __init__(self, config: OverlapConfig, rng: Any) -> None:
        super().__init__(config, rng)
        self.horizon = config.horizon
        self.first_step_s: float | None = None

    def on_event(self, now: float, event: api.Event, view: api.ClusterView) -> Iterable[api.Action]:
        if isinstance(event, api.TrainStepFinished) and self.first_step_s is None:
            self.first_step_s = event.finished_s - event.started_s
        return super().on_event(now, event, view)

    def batch_wait_s(self, view: api.ClusterView) -> float | None:
        return None if self.first_step_s is None else self.horizon * self.first_step_s


class ReadyFirst(PaceAdmission):
    """Starts the prompts whose environments are up, as `PaceAdmission` does, but does not order them by length."""

    def choose(self, view: api.ClusterView, num_groups: int) -> Iterator[api.GroupView]:
        self.tokens.clear()
        return super().choose(view, num_groups)
