"""Tracks trajectories, their migrations and train steps for the tables of the run record.

A trajectory migrates to another replica in one of two ways:

- A *copy* transfers its KV cache (a `MigrateTrajectory` action).
- A *recompute* prefills its uncached context on the new replica. The cost is recorded in tokens, not seconds.
  A recompute may follow a copy that moved nothing.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from math import nan
from struct import Struct
from typing import Any, Final

from libra.core import actions as ac
from libra.core import events as ev
from libra.core.events import TrainStepFinished, TrajectoryArrived, TurnFailed, TurnFinished
from libra.core.ids import Place

NO_VERSION = -1

OpenTurn = tuple[int, int, int, int, int, str, float]
"""A finished turn that awaits its tool result: (index among buffered turns, event sequence number, attempt,
TP size, prefix tokens or -1 if unknown, tool name, finish time).
"""

FailedRow = tuple[TurnFailed, int, int, int, int, float]
"""A failed attempt at a turn: (event, event sequence number, attempt, TP size, prefix tokens or -1 if
unknown, time at which the turn became ready).
"""


class DoneTurns:
    """A buffer of rows for the `turns` table, packed as bytes and strings to reduce GC overhead."""

    __slots__ = ("numbers", "tool_names", "tool_statuses")

    FIELDS: Final = (
        *("number", "seq", "attempt", "tp", "prefix_tokens", "payload_tokens"),
        *("tool_latency_s", "slot_wait_s"),
    )
    PACK: Final = Struct("<6q2d").pack

    def __init__(self) -> None:
        self.numbers: list[bytes] = []
        self.tool_names: list[str] = []
        self.tool_statuses: list[str | None] = []

    def add(
        self, turn: OpenTurn, status: str | None, payload_tokens: int, latency_s: float, waited_s: float = 0.0
    ) -> None:
        """Append a turn's row, completed with the result of its tool call.

        Args:
            payload_tokens: The length of the tool result, or -1 if unknown.
            latency_s: The tool's own latency, or NaN if unknown.
            waited_s: The time that the call was queued by a concurrency limit.
        """
        number, seq, attempt, tp, prefix, name, _ = turn
        self.numbers.append(self.PACK(number, seq, attempt, tp, prefix, payload_tokens, latency_s, waited_s))
        self.tool_names.append(name)
        self.tool_statuses.append(status)

    def __len__(self) -> int:
        return len(self.numbers)


class TrajectoryStats:
    """The timestamps and counters of one trajectory, accumulated for the run record.

    Timestamps are in seconds since the start of the run, and NaN until known.
    """

    __slots__ = (
        "after_action_tokens",
        "arrival_s",
        "arrived",
        "asked_s",
        "attempt",
        "context_tokens",
        "drop_reason",
        "ending",
        "finished_s",
        "forked_tokens",
        "in_reward_s",
        "in_tools_s",
        "is_agent",
        "kv_tokens",
        "life_s",
        "num_aborted_turns",
        "num_failed_turns",
        "num_preemptions",
        "num_turns",
        "on_replica",
        "open_turn",
        "output_tokens",
        "place",
        "prefix_tokens",
        "prepared_s",
        "ready_s",
        "recomputed_tokens",
        "requested_s",
        "reward",
        "reward_wait_s",
        "served_by",
        "slot_wait_s",
        "staleness",
        "start_wait_s",
        "started_s",
        "starting_s",
        "train_step",
        "turn_ended_s",
        "version_first",
        "version_last",
        "version_max",
        "version_min",
        "version_token_sum",
    )

    def __init__(self, arrived: TrajectoryArrived, arrival_s: float) -> None:
        self.arrived = arrived
        self.arrival_s = arrival_s
        self.requested_s = nan
        # When the start was requested. This is later than `requested_s` if the sandbox was prewarmed.
        self.asked_s = nan
        self.start_wait_s = 0.0
        self.life_s = self.turn_ended_s = nan
        self.starting_s = self.in_tools_s = self.in_reward_s = self.slot_wait_s = self.reward_wait_s = 0.0
        self.prepared_s = nan
        self.started_s = nan
        self.finished_s = nan
        self.reward = nan
        self.num_turns = 0
        self.output_tokens = 0
        self.num_failed_turns = 0
        self.num_aborted_turns = 0
        self.num_preemptions = 0
        self.recomputed_tokens = 0
        self.version_first = NO_VERSION
        self.version_last = NO_VERSION
        self.version_min = 0
        self.version_max = NO_VERSION
        self.version_token_sum = 0
        self.place = Place.BACKLOG
        self.drop_reason: str | None = None
        self.ending: str | None = None
        self.train_step = NO_VERSION
        self.staleness = (nan, nan, nan)
        self.on_replica = NO_VERSION
        self.attempt = 0
        self.prefix_tokens = NO_VERSION
        self.context_tokens = 0
        self.served_by = NO_VERSION  # The replica that caches `kv_tokens` of the context.
        self.kv_tokens = 0
        self.is_agent = False
        self.forked_tokens = self.after_action_tokens = 0
        self.open_turn: OpenTurn | None = None

    def hold(self, number: int, seq: int, tp: int, event: TurnFinished) -> None:
        """Keep a finished turn until its tool result arrives to complete the turn's table row.

        Args:
            number: The turn's index among the buffered turns.
            seq: The event's sequence number.
        """
        known = self.prefix_tokens
        self.open_turn = (number, seq, self.attempt, tp, known, event.tool_name, event.finished_s)

    def rewarded(self, now_s: float, latency_s: float, waited_s: float) -> None:
        """Record the time taken to compute the reward of the trajectory or its group.

        Args:
            waited_s: The part of `latency_s` spent queued by a concurrency limit.
        """
        if self.num_turns:  # A trajectory that failed before its first turn has no reward.
            self.in_reward_s += latency_s - waited_s
        self.reward_wait_s += waited_s
        self.life_s = now_s - self.asked_s

    def generated(self, first: int, last: int, token_sum: int, output_tokens: int) -> None:
        """Count a turn's output tokens and track the weight versions that generated them.

        Args:
            first: The weight version of the first token.
            last: The weight version of the last token.
            token_sum: The sum of all tokens' versions.
        """
        if output_tokens == 0:
            return
        if self.output_tokens == 0:
            self.version_first = self.version_min = first
        elif first < self.version_min:
            self.version_min = first
        self.output_tokens += output_tokens
        self.version_last = last
        if last > self.version_max:
            self.version_max = last
        self.version_token_sum += token_sum

    @property
    def version_token_mean(self) -> float:
        """The mean weight version over all output tokens, or NaN if there are none."""
        return self.version_token_sum / self.output_tokens if self.output_tokens else nan

    def set_trained(self, version: int) -> None:
        """Mark the trajectory as trained on, and compute its staleness.

        Args:
            version: The weight version that the train step produced. Staleness is measured from `version -
                1`, which the trainer had during that step.
        """
        self.place = Place.TRAINED
        self.train_step = version
        base = version - 1
        if self.output_tokens:
            self.staleness = (
                float(base - self.version_max),
                base - self.version_token_mean,
                float(base - self.version_min),
            )


@dataclass(slots=True)
class StepStats:
    """The timing and staleness of one train step, including the weight sync that follows it."""

    version: int
    num_groups: int
    num_trajectories: int
    num_tokens: int
    requested_s: float
    started_s: float
    finished_s: float
    rollout_wait_s: float
    resize_s: float
    staleness_min: float = nan
    staleness_mean: float = nan
    staleness_max: float = nan
    publish_started_s: float = nan
    publish_finished_s: float = nan
    load_first_s: float = nan
    load_last_s: float = nan
    num_loads: int = 0
    streamed_s: float = 0.0

    @classmethod
    def of(
        cls,
        event: TrainStepFinished,
        num_groups: int,
        requested_s: float,
        previous_end_s: float,
        resize_s: float,
    ) -> "StepStats":
        """Build the timing record of a finished train step.

        Args:
            previous_end_s: When the previous step ended.
            resize_s: How long the trainer paused to change its parallel layout (see the `TRAIN_STEPS`
                schema).
        """
        return cls(
            version=event.version,
            num_groups=num_groups,
            num_trajectories=event.num_trajectories,
            num_tokens=event.num_tokens,
            requested_s=requested_s,
            started_s=event.started_s,
            finished_s=event.finished_s,
            rollout_wait_s=event.started_s - previous_end_s,
            resize_s=resize_s,
        )

    def consume(self, trajectories: Iterable[TrajectoryStats]) -> None:
        """Compute the step's minimum, token-weighted mean and maximum staleness from its trajectories."""
        dated = [(stats.staleness, stats.output_tokens) for stats in trajectories if stats.output_tokens]
        if dated:
            tokens = sum(count for _, count in dated)
            self.staleness_min = min(low for (low, _, _), _ in dated)
            self.staleness_mean = sum(mean * count for (_, mean, _), count in dated) / tokens
            self.staleness_max = max(high for (_, _, high), _ in dated)

    def loaded(self, started_s: float, finished_s: float) -> None:
        """Record that a replica has loaded the weights produced by this step."""
        if self.num_loads == 0:
            self.load_first_s, self.load_last_s = started_s, finished_s
        else:
            self.load_first_s = min(self.load_first_s, started_s)
            self.load_last_s = max(self.load_last_s, finished_s)
        self.num_loads += 1


_Row = dict[str, Any]


class MigrationRows:
    """Builds the table rows for trajectories that migrate between replicas.

    Finished rows accumulate in `rows` until the caller takes them. The only other state is the KV cache
    copies in flight.
    """

    def __init__(self) -> None:
        self.rows: list[_Row] = []
        self._asked: dict[int, tuple[ac.MigrateTrajectory, TrajectoryStats, float]] = {}

    def ask(self, action_id: int, action: ac.MigrateTrajectory, stats: TrajectoryStats, now_s: float) -> None:
        """Record that a KV cache copy was requested."""
        self._asked[action_id] = action, stats, now_s

    def copied(self, event: ev.TrajectoryMigrated, now_s: float) -> None:
        """Add the row for a KV cache copy that succeeded."""
        action, stats, asked_s = self._asked.pop(event.closes)
        if event.num_tokens:
            stats.served_by = event.target
        row = _copy_row(action, stats, "finished", asked_s, now_s)
        row |= {"num_tokens": event.num_tokens, "num_bytes": event.num_bytes}
        self.rows.append(row | {"started_s": event.started_s})

    def failed(self, event: ev.ActionFailed, now_s: float) -> None:
        """Add a row if the failed action was a KV cache copy, and ignore any other action."""
        asked = self._asked.pop(event.closes, None)
        if asked is not None:
            action, stats, asked_s = asked
            self.rows.append(_copy_row(action, stats, event.kind.value, asked_s, now_s))

    def served(self, stats: TrajectoryStats, event: ev.TurnFinished | ev.TurnFailed) -> None:
        """Record a migration if a turn ran on a replica other than the one with the trajectory's KV cache.

        Turns without output are ignored, because only output proves that the replica has cached the whole
        prompt.
        """
        if not event.output_tokens:
            return
        if stats.served_by not in (event.replica_id, NO_VERSION):
            lost = min(stats.kv_tokens, event.prompt_tokens) - event.cached_tokens
            done = isinstance(event, ev.TurnFinished)
            self.rows.append(
                {
                    "trajectory_id": event.trajectory_id,
                    "turn": event.turn,
                    "kind": "recompute",
                    "source": stats.served_by,
                    "target": event.replica_id,
                    "num_tokens": max(0, lost),
                    "num_bytes": 0,
                    "asked_s": event.submitted_s,
                    "started_s": event.started_s if done else nan,
                    "finished_s": event.first_token_s if done else nan,
                    "hidden_s": nan,
                    "visible_s": nan,
                    "status": "finished",
                }
            )
        stats.served_by = event.replica_id
        stats.kv_tokens = event.prompt_tokens + event.output_tokens


def _copy_row(
    action: ac.MigrateTrajectory, stats: TrajectoryStats, status: str, asked_s: float, now_s: float
) -> _Row:
    """Build the migration table's row for a KV cache copy between replicas.

    The copy's duration is split into `visible_s`, which delayed the trajectory's next turn, and `hidden_s`,
    which did not.
    """
    visible_s = now_s - max(asked_s, stats.ready_s) if stats.place is Place.READY else 0.0
    return {
        "trajectory_id": action.trajectory_id,
        "turn": stats.num_turns,
        "kind": "copy",
        "source": action.source,
        "target": action.target,
        "num_tokens": 0,
        "num_bytes": 0,
        "asked_s": asked_s,
        "started_s": nan,
        "finished_s": now_s,
        "hidden_s": now_s - asked_s - visible_s,
        "visible_s": visible_s,
        "status": status,
    }
