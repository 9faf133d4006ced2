"""How far a pipeline's rollout is, from the hooks of its rollout code to what the pool hears.

    progress = Progress("search", n_samples=8)
    tell(progress.begin(TRAIN, rollout_id=3, target_groups=32))   # a batch is about to be dispatched
    tell(progress.bump(TRAIN))                                    # one more group is there
    tell(progress.end(TRAIN))                                     # and now nobody waits for more

Guarantees, to a pool that may hear late, twice or in another order: within a rollout neither `completed` nor `target`
goes back, and their difference is what is still wanted. At most 50 reports and one for each begin or end come of a
batch, however many trajectories it has.

Rollout code counts groups (the samples of one prompt), the pool trajectories; this is the one place that converts.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, TypeAlias

from libra.core.errors import UserError
from libra.fleet.events import DemandClosed, ProgressReported

NUM_BUCKETS: Final = 50
"""Progress is told when it enters another of these, so each 2 %."""

Reports: TypeAlias = tuple[ProgressReported | DemandClosed, ...]
"""For the pool, in this order; often none."""


class StreamKey(NamedTuple):
    """What is counted apart. mode: such as `train`. adapter: name of a LoRA adapter; empty: all weights train."""

    mode: str = "train"
    adapter: str = ""


TRAIN: Final = StreamKey()


@dataclass(slots=True)
class _Stream:
    """In trajectories. collected: may exceed the target."""

    target: int
    collected: int

    @property
    def completed(self) -> int:
        return min(self.collected, self.target)


class Progress:
    """All streams of one pipeline. n_samples: trajectories of a group."""

    def __init__(self, pipeline_id: str, n_samples: int) -> None:
        self._pipeline_id = pipeline_id
        self._n_samples = n_samples
        self._streams: dict[StreamKey, _Stream] = {}
        self._rollout_id = -1
        self._ended = 0  # targets of streams that have ended in this rollout: what they lacked is not wanted
        self._bucket = -1

    @property
    def collected(self) -> int:
        """Trajectories of open streams, those beyond their targets included."""
        return sum(stream.collected for stream in self._streams.values())

    def begin(
        self, key: StreamKey, rollout_id: int, target_groups: int, collected_groups: int = 0
    ) -> Reports:
        """A new batch, in which `collected_groups` are there already. rollout_id: as in `DemandOpened`.

        Always told. Raises UserError where the pool would not listen, or could not compare.
        """
        what = f"progress of {self._pipeline_id}"
        if target_groups < 1 or collected_groups < 0:
            raise UserError(
                f"{what}: {collected_groups} of {target_groups} groups; the target must be above 0"
            )
        if any(bool(other.adapter) != bool(key.adapter) for other in self._streams):
            raise UserError(
                f"{what}: streams with and without an adapter are open together; end one kind first"
            )
        if rollout_id <= self._rollout_id and not self._streams:
            raise UserError(f"{what}: rollout_id must increase: got {rollout_id} after {self._rollout_id}")
        if rollout_id > self._rollout_id:
            self._rollout_id, self._ended = rollout_id, 0
        elif key in self._streams:
            self._ended += self._streams[key].target
        self._streams[key] = _Stream(target_groups * self._n_samples, collected_groups * self._n_samples)
        return self._report(always=True)

    def bump(self, key: StreamKey, groups: int = 1) -> Reports:
        """So many more groups are there. Of a stream that has ended this says nothing."""
        stream = self._streams.get(key)
        if stream is None:
            return ()
        stream.collected += groups * self._n_samples
        return self._report(always=False)

    def end(self, key: StreamKey) -> Reports:
        """Nobody waits for this stream any more. With the last one the demand is closed; again: no effect."""
        stream = self._streams.pop(key, None)
        if stream is None:
            return ()
        self._ended += stream.target
        if self._streams:
            return self._report(always=True)
        return (DemandClosed(self._pipeline_id, self._rollout_id),)

    def _report(self, *, always: bool) -> Reports:
        completed = self._ended + sum(stream.completed for stream in self._streams.values())
        target = self._ended + sum(stream.target for stream in self._streams.values())
        bucket = completed * NUM_BUCKETS // target
        if bucket == self._bucket and not always:
            return ()
        self._bucket = bucket
        return (ProgressReported(self._pipeline_id, self._rollout_id, completed, target),)


def read_report(
    pipeline_id: str, rollout_id: int, report: Mapping[str, Any], trajectories_each: int = 1
) -> ProgressReported:
    """A report as control planes send it: `step_target_trajectories`, and `completed` among its `metrics`.

    trajectories_each: n_samples where the sender counts groups under these names. Raises UserError.
    """
    what = f"progress of {pipeline_id}"
    metrics: Mapping[str, Any] = report.get("metrics") or {}
    target, completed = report.get("step_target_trajectories"), metrics.get("completed")
    if "remaining" in metrics or "remaining" in report:
        raise UserError(f"{what}: remaining is not read; give completed, and the pool subtracts")
    if not isinstance(target, int) or target < 1:
        raise UserError(f"{what}: step_target_trajectories: {target!r} must be a whole number above 0")
    if not isinstance(completed, int) or completed < 0:
        raise UserError(f"{what}: metrics.completed: {completed!r} must be a whole number, at least 0")
    done = min(completed, target) * trajectories_each
    return ProgressReported(pipeline_id, rollout_id, done, target * trajectories_each)
