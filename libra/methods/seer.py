"""Seer's divided rollout and context-aware scheduling (arXiv 2511.14617, Algorithm 2), a router.

Turns run in chunks, each on a replica with KV room for it. A group's first sample probes its length and goes first,
shortest probe first. The others follow by their group's longest finished sample, and unknown groups count as longest.

Departures: there is no shared KV pool, so a chunk that moves or waits long is prefilled again, and it stays where it
was unless another replica has far more room. There is no rule against starvation. Grouped drafts are a setting of the
engines, not of this router. The paper gives no chunk size.
"""

import math
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from heapq import heappop, heappush
from typing import Any

from libra import api

_MOVE_FOR = 4
"""A chunk leaves its prefix cache only for a replica with room for this many more like it."""


@dataclass(frozen=True)
class SeerConfig:
    chunk_tokens: int = 4096
    context: bool = True
    """False is divided rollout alone, in order of arrival."""

    def __post_init__(self) -> None:
        if self.chunk_tokens < 1:
            raise ValueError(f"chunk_tokens must be at least 1, got {self.chunk_tokens}")


class Seer:
    def __init__(self, config: SeerConfig, rng: Any) -> None:
        self.config = config
        self.longest: dict[int, int] = {}  # by group; a resume restarts the groups in flight
        self.queue: list[tuple[tuple[float, ...], api.TrajectoryId]] = []  # a heap of ranks and trajectories
        self.chunks: dict[int, int] = {}  # the KV tokens that each trajectory in flight has reserved
        self.reserved: defaultdict[int, int] = defaultdict(int)  # their sum by replica

    def on_event(self, now: float, event: api.Event, view: api.ClusterView) -> Iterator[api.Action]:
        if isinstance(event, api.TurnFinished | api.TurnFailed):
            self.reserved[event.replica_id] -= self.chunks.pop(event.trajectory_id)
        if isinstance(event, api.TrajectoryStarted | api.ToolReturned | api.TurnFailed):
            if t := view.trajectories.get(event.trajectory_id):
                heappush(self.queue, (self.rank(t), t.trajectory_id))
        elif isinstance(event, api.TurnFinished) and event.next_step is not api.NextStep.TOOL:
            if t := view.trajectories.get(event.trajectory_id):
                self.learn(t, view)
        elif isinstance(event, api.TrainStepFinished):
            self.longest = {key: tokens for key, tokens in self.longest.items() if key in view.groups}
        elif isinstance(event, api.ReplicaReady) and view.trainer.colocated:
            waking = view.replicas_in(api.ReplicaStatus.STARTING)
            if waking:
                return  # The first replica to wake would take every chunk.
        yield from self.submit(view)

    def learn(self, done: api.TrajectoryView, view: api.ClusterView) -> None:
        """Update the group's estimate, and rank its waiting members again."""
        self.longest[done.group_id] = max(self.longest.get(done.group_id, 0), done.output_tokens)
        for t in view.groups[done.group_id].members():
            if t.place is api.Place.READY:
                heappush(self.queue, (self.rank(t), t.trajectory_id))

    def rank(self, t: api.TrajectoryView) -> tuple[float, ...]:
        if not self.config.context:
            return ()
        if t.sample_index == 0:
            return 0, t.output_tokens
        return 1, -self.longest.get(t.group_id, math.inf)

    def submit(self, view: api.ClusterView) -> Iterator[api.Action]:
        """Submit chunks by rank, until one finds no room."""
        chunk = self.config.chunk_tokens
        while self.queue:
            rank, trajectory_id = self.queue[0]
            t = view.trajectories.get(trajectory_id)
            if t is not None and t.place is api.Place.READY and rank == self.rank(t):
                need = t.prompt_tokens + chunk
                replica_id = self.select(t, need, view)
                if replica_id is None:
                    return
                self.chunks[trajectory_id] = need
                self.reserved[replica_id] += need
                yield api.SubmitTurn(trajectory_id, t.turn, replica_id, t.prompt_tokens, 0, "a chunk", chunk)
            heappop(self.queue)

    def select(self, t: api.TrajectoryView, need: int, view: api.ClusterView) -> api.ReplicaId | None:
        """Return the replica for a chunk. An empty one takes any chunk."""
        best, most, home = None, -math.inf, view.replicas.get(t.replica_id)
        for r in view.replicas_in(api.ReplicaStatus.READY):
            reserved = self.reserved[r.replica_id]
            free = r.kv_capacity_tokens - reserved
            score = free + _MOVE_FOR * need if r is home else free
            if score > most and r.num_turns < r.max_num_seqs and (free >= need or not reserved):
                best, most = r.replica_id, score
        return best
