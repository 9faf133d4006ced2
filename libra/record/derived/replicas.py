"""Tracks each rollout replica's lifecycle and busy time while a run is recorded."""

from collections.abc import Mapping
from dataclasses import dataclass
from math import nan
from typing import Protocol

from libra.core.events import ReplicaLost, ReplicaReady, ReplicaStopped, TurnFailed, TurnFinished


@dataclass(frozen=True, slots=True)
class ReplicaUsage:
    """A replica's time usage in seconds, as reported by its inference engine.

    Attributes:
        up_s: The uptime, or NaN to derive it from events. Events overestimate it, because they report a lost
            replica only once the loss is detected.
        prefill_s: The part of `busy_s` that prefills added, or NaN if unknown.
    """

    busy_s: float
    paused_s: float
    num_steps: int = 0
    up_s: float = nan
    prefill_s: float = nan


class ReplicaLife:
    """Time and token counters for one rollout replica, across all of its restarts.

    `down_s` is the time between restarts or after a failure. A failed replica's GPUs count as reserved, so
    its downtime grows until it returns, a stop is requested or the run ends. A final clean stop frees the
    GPUs and adds no downtime.
    """

    __slots__ = (
        "busy_s",
        "busy_since_s",
        "down_s",
        "end_s",
        "lost",
        "lost_prefix_tokens",
        "num_loads",
        "num_preemptions",
        "num_running",
        "num_turns",
        "output_tokens",
        "paused_s",
        "prefill_tokens",
        "ready",
        "ready_s",
        "recomputed_tokens",
    )

    def __init__(self, ready: ReplicaReady, now_s: float) -> None:
        self.ready = ready
        self.ready_s = now_s
        self.end_s = nan
        self.busy_s = 0.0
        self.busy_since_s = nan
        self.paused_s = 0.0
        self.down_s = 0.0
        self.lost = False
        self.num_running = 0
        self.num_turns = 0
        self.output_tokens = 0
        self.num_preemptions = 0
        self.recomputed_tokens = 0
        self.num_loads = 0
        self.prefill_tokens = 0
        self.lost_prefix_tokens = 0

    def again(self, ready: ReplicaReady, now_s: float) -> None:
        """Mark the replica as ready after its first start or a restart, keeping its counters."""
        if self.end_s == self.end_s:
            self.down_s += now_s - self.end_s
        self.ready = ready
        self.end_s = nan
        self.lost = False

    def submitted(self, now_s: float) -> None:
        """Record that a turn was submitted to the replica."""
        if self.num_running == 0:
            self.busy_since_s = now_s
        self.num_running += 1

    def turn_ended(self, now_s: float) -> None:
        """Record the end of a generation turn, unless the replica has already failed or stopped.

        A failure or stop has already ended all turns that ran on the replica.
        """
        if not self.num_running:
            return
        self.num_running -= 1
        if self.num_running == 0:
            self.busy_s += now_s - self.busy_since_s

    def prefilled(self, event: TurnFinished | TurnFailed, known_tokens: int) -> None:
        """Count a turn's prefilled tokens, including those recomputed after a prefix cache miss.

        Args:
            known_tokens: The length of the prompt prefix that the trajectory had already computed.
        """
        prompt, cached = event.prompt_tokens, event.cached_tokens
        self.prefill_tokens += prompt - cached
        if known_tokens > cached:
            self.lost_prefix_tokens += min(known_tokens, prompt) - cached

    def loaded(self, started_s: float, finished_s: float) -> None:
        """Record a weight load, counting its duration as paused time instead of busy time."""
        self.num_loads += 1
        self.paused_s += finished_s - started_s
        if self.num_running:
            self.busy_s -= max(0.0, finished_s - max(started_s, self.busy_since_s))

    def end(self, now_s: float, *, lost: bool = False) -> None:
        """Close the replica's busy time because it stopped, was lost, or the run ended."""
        if self.num_running:
            self.busy_s += now_s - self.busy_since_s
            self.num_running = 0
        if self.end_s == self.end_s:  # The replica was stopped, then lost while lent to the trainer.
            self.down_s += now_s - self.end_s
        self.end_s = now_s
        self.lost = lost

    def given_up(self, now_s: float) -> None:
        """Stop counting downtime for a failed replica that will not return and owns no GPUs."""
        if self.lost:
            self.down_s += now_s - self.end_s
            self.end_s = now_s
            self.lost = False

    def run_over(self, now_s: float) -> None:
        """Finalize the counters at the end of the run. A lost replica counts as down until then."""
        if self.end_s != self.end_s:
            self.end(now_s)
        elif self.lost:
            self.down_s += now_s - self.end_s
            self.end_s = now_s


class Preempted(Protocol):
    """An object with preemption counters, such as a replica or a trajectory."""

    num_preemptions: int
    recomputed_tokens: int


def count_preempted(event: TurnFinished | TurnFailed, *where: Preempted) -> None:
    """Add a turn's KV cache preemptions and recomputed tokens to each of the given counters."""
    for each in where:
        each.num_preemptions += event.num_preemptions
        each.recomputed_tokens += event.recomputed_tokens


class ReplicaLives(dict[int, ReplicaLife]):
    """The usage counters of all replicas in a run, by replica ID in order of first appearance."""

    def ready(self, event: ReplicaReady, now_s: float) -> None:
        """Record that a replica became ready, after its first start or a restart."""
        self.setdefault(event.replica_id, ReplicaLife(event, now_s)).again(event, now_s)

    def gone(self, event: ReplicaStopped | ReplicaLost, now_s: float) -> None:
        """Record that a replica stopped or was lost, ignoring replicas that were never ready."""
        if event.replica_id in self:
            self[event.replica_id].end(now_s, lost=isinstance(event, ReplicaLost))

    def given_up(self, replica_id: int, now_s: float) -> None:
        """Stop counting downtime for a failed replica that will not be restarted."""
        if replica_id in self:
            self[replica_id].given_up(now_s)

    def run_over(
        self, now_s: float, usage: Mapping[int, ReplicaUsage]
    ) -> list[tuple[ReplicaLife, ReplicaUsage | None]]:
        """Finalize all replicas' counters at the end of the run.

        Returns:
            The replicas in order of appearance, each with its engine-reported usage or None.
        """
        for replica in self.values():
            replica.run_over(now_s)
        return [(replica, usage.get(replica_id)) for replica_id, replica in self.items()]
