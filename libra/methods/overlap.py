"""Overlap, which starts colocated training early so that rollout runs on fewer, fuller replicas.

This is Libra's own method, for runs that allow stale samples. By default, a colocated trainer with
`stream_training` takes its GPUs back from rollout as late as possible, and until then all replicas decode
tiny batches. Use the `OverlapTraining` policy with `stream_training`, and the `ReadyFirst` admission policy
with sandbox prewarming (`start_ahead`). Neither drops, skips or resamples anything.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any

from libra import api
from libra.methods.pace import PaceAdmission


@dataclass(frozen=True)
class OverlapConfig(api.TrainLoopConfig):
    horizon: float = 1.3
    """The time allowed for training on the complete groups, as a multiple of the first train step's duration.
    The trainer takes enough shared GPUs to finish within it.
    """

    def __post_init__(self) -> None:
        super().__post_init__()
        if not self.horizon > 0:
            raise ValueError(f"horizon must be positive, got {self.horizon}")


class OverlapTraining(api.TrainLoop):
    """A training policy that takes colocated GPUs back from rollout early, to train on finished groups.

    After the first step, it assumes that the batch will be complete soon, whatever the stragglers' progress.
    """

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
    """An admission policy that first starts the prompts whose environments are already prewarmed.

    Unlike its base class, it ignores the prompts' expected rollout lengths.
    """

    def choose(self, view: api.ClusterView, num_groups: int) -> Iterator[api.GroupView]:
        self.tokens.clear()
        return super().choose(view, num_groups)
