"""A router with Seer's divided rollout and context-aware scheduling (arXiv 2511.14617, Algorithm 2).

Turns are generated in chunks, each on a replica with enough free KV cache. Each group's first sample is a
length probe. Probes run first, shortest first. Other samples follow in descending order of their group's
longest finished sample, and groups of unknown length count as longest.

Differences from the paper: there is no shared KV pool, so a chunk that moves or waits long is prefilled
again. A chunk therefore stays on its replica unless another has far more free cache. Nothing prevents
starvation. Grouped speculative decoding is an engine setting, not part of this router. The paper gives no
chunk size.
"""

import math
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from heapq import heappop, heappush
from typing import Any

from libra import api

_MOVE_THRESHOLD = 4
"""The extra free KV cache that another replica needs before a trajectory moves there and loses its prefix
cache, in multiples of the KV tokens that the trajectory needs.
"""


@dataclass(frozen=True)
class SeerConfig:
    chunk_tokens: int = 4096
    context: bool = True
    """Whether to schedule by estimated group length. If false, chunks run in order of trajectory id."""

    def __post_init__(self) -> None:
        if self.chunk_tokens < 1:
            raise ValueError(f"chunk_tokens must be at least 1, got {self.chunk_tokens}")


class Seer:
    def __init__(self, config: SeerConfig, rng: Any) -> None:
        self.config = config
        # The longest finished sample by group. Not checkpointed, since a resume restarts the groups in
        # flight.
        self.longest: dict[int, int] = {}
        self.queue: list[tuple[tuple[float, ...], api.TrajectoryId]] = []  # A heap of (rank, trajectory).
        self.chunks: dict[int, int] = {}  # The KV tokens reserved by each trajectory in flight.
        self.reserved: defaultdict[int, int] = defaultdict(int)  # The total reserved KV tokens by replica.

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
        """Update a group's length estimate from a finished sample, and re-rank its waiting samples."""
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
        """Submit the next `chunk_tokens` of each queued turn, in priority order, until a turn fits no replica."""
        chunk = self.config.chunk_tokens
        while self.queue:
            rank, trajectory_id = self.queue[0]
            t = view.trajectories.get(trajectory_id)
            if t is not None and t.place is api.Place.READY and rank == self.rank(t):
                replica_id = self.select(t, t.prompt_tokens + chunk, view)
                if replica_id is None:
                    return
                need = view.replicas[replica_id].kv_tokens(t.prompt_tokens + chunk)
                self.chunks[trajectory_id] = need
                self.reserved[replica_id] += need
                yield api.SubmitTurn(trajectory_id, t.turn, replica_id, t.prompt_tokens, 0, "a chunk", chunk)
            heappop(self.queue)

    def select(self, t: api.TrajectoryView, context: int, view: api.ClusterView) -> api.ReplicaId | None:
        """Return the replica for the next piece of a turn, or None if none has room for `context` tokens.

        An empty replica accepts a piece of any size.
        """
        best, most, home = None, -math.inf, view.replicas.get(t.replica_id)
        for r in view.replicas_in(api.ReplicaStatus.READY):
            reserved, need = self.reserved[r.replica_id], r.kv_tokens(context)
            free = r.kv_capacity_tokens - reserved
            score = free + _MOVE_THRESHOLD * need if r is home else free
            if score > most and r.num_turns < r.max_num_seqs and (free >= need or not reserved):
                best, most = r.replica_id, score
        return best
