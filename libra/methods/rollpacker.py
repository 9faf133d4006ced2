"""RollPacker's tail batching (arXiv 2509.21009), which defers slow prompts to separate steps.

This is an admission policy for on-policy runs. Each step's rollout is either a short or a long round. A short
round starts more prompts than the step needs, and defers the slowest. Once the deferred prompts fill a batch,
a long round samples them from scratch and waits for all of them.

If `keep` is set, a short round trains only on each prompt's first `keep` samples to finish. The paper keeps 8
of 10 (`n_samples`). `batch_size` still counts all `n_samples` of each prompt.

Differences from the paper: There is no parallelism planner or reward scheduler, and stream training is
Libra's `stream_training`. When the prompts run out, all remaining rounds are long.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from libra import api


@dataclass(frozen=True)
class RollPackerConfig:
    eta: float = 1.25
    """The oversampling factor: the number of prompts started in a short round per prompt trained on."""
    keep: int = 0
    """The number of samples to train on per prompt, taking the first to finish. 0 keeps all `n_samples`."""
    batch_size: int = 32
    n_samples: int = 4
    max_concurrent_rollouts: int = 64

    def __post_init__(self) -> None:
        if not 1 <= self.eta <= self.max_concurrent_rollouts / self.batch_size:
            raise ValueError(f"eta must lie in [1, max_concurrent_rollouts / batch_size], got {self.eta}")
        if not 0 <= self.keep <= self.n_samples:
            raise ValueError(f"keep must lie in [0, n_samples], got {self.keep}")


class RollPacker:
    ignores = frozenset({api.TrajectoryArrived, api.TrajectoryStarted, api.TurnFinished, api.ToolReturned})

    def __init__(self, config: RollPackerConfig, rng: Any) -> None:
        self.needed = config.batch_size // config.n_samples
        self.config, self.keep = config, config.keep or config.n_samples
        self.long: set[int] = set()
        # The count of dropped trajectories at the last event if a full round was running, else -1.
        self.dropped_before = -1

    def state_dict(self) -> dict[str, Any]:
        return {"long": self.long}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.long = state["long"]

    def on_event(self, now: float, event: api.Event, view: api.ClusterView) -> Iterator[api.Action]:
        if isinstance(event, api.TrajectoryFinished) and self.changes_nothing(event, view):
            return
        self.dropped_before = -1
        started = [group for group in view.groups.values() if group.num_started]
        running = [group for group in started if group.num_finished + group.num_dropped < group.size]
        is_synced = view.serving_version == view.trainer.published_version and not view.trainer.publishing
        if enough := [group for group in running if group.num_finished >= self.keep]:
            for slow in [each for each in enough[0].members() if each.place is not api.Place.FINISHED]:
                yield api.DropTrajectory(slow.trajectory_id, api.DropReason.SURPLUS, "a slow sample")
        elif len(started) - len(running) >= self.needed:
            for group in running:
                self.long.add(group.group_id)
                yield api.RequeueGroup(group.group_id, "to the long queue")
        elif len(started) >= self.needed:
            self.dropped_before = view.count(api.Place.DROPPED)
        elif is_synced and not view.fetching:
            yield from self.start(len(started), view)

    def changes_nothing(self, event: api.TrajectoryFinished, view: api.ClusterView) -> bool:
        """Return whether a finished trajectory needs no action, because its group needs more to finish.

        This fast path avoids scanning all groups at every finish.
        """
        done = view.trajectories.get(event.trajectory_id)
        if done is None or self.dropped_before != view.count(api.Place.DROPPED):
            return False
        group = view.groups[done.group_id]
        return group.num_finished < min(self.keep, group.size - group.num_dropped)

    def start(self, num_started: int, view: api.ClusterView) -> Iterator[api.Action]:
        """Start the next train step's rollouts, or replace groups that other policies dropped from them."""
        waiting = [group for group in view.groups.values() if not group.num_started]
        long = [group for group in waiting if group.group_id in self.long]
        fresh = [group for group in waiting if group.group_id not in self.long]
        wanted = int(self.config.eta * self.needed) - num_started
        if len(fresh) < wanted and not view.source_exhausted:
            yield api.FetchPrompts(wanted * self.config.n_samples, "the next round")
            return
        is_long = not num_started and (len(long) >= self.needed or len(fresh) < self.needed)
        for group in (long + fresh)[: self.needed] if is_long else (fresh or long)[:wanted]:
            self.long.discard(group.group_id)
            for each in list(group.members()):
                if is_long and each.sample_index >= self.keep:
                    yield api.DropTrajectory(each.trajectory_id, api.DropReason.SURPLUS, "not speculated on")
                else:
                    yield api.StartTrajectory(each.trajectory_id, "long round" if is_long else "short round")
