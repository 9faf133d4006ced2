"""Computes the wait times of turns, including turns split into several attempts by aborts or failures."""

from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from libra.workloads.table import Floats


class Waits(NamedTuple):
    """The seconds that each finished turn waited after it became ready to submit.

    Attributes:
        replica_s: The time at the router, before submission to a replica.
        queue_s: The time not generating, at the router or in the engine's queue.
        first_token_s: The time until the first token.
    """

    replica_s: Floats
    queue_s: Floats
    first_token_s: Floats


class EngineTimes(NamedTuple):
    """Each finished turn's queueing time, TTFT and latency in seconds, excluding waits at the router.

    Attributes:
        is_continued: Whether an earlier attempt at the turn had already generated tokens.
    """

    queue_s: Floats
    first_token_s: Floats
    latency_s: Floats
    is_continued: npt.NDArray[np.bool_]


class _EarlierAttempts(NamedTuple):
    """The combined timing of a turn's interrupted attempts that generated tokens.

    Attributes:
        first_submitted_s, first_token_s: When the first attempt was submitted, and produced a token.
        submitted_s, running_s: The attempts' total time on replicas, with and without queueing.
    """

    first_submitted_s: float
    first_token_s: float
    submitted_s: float = 0.0
    running_s: float = 0.0


class Attempts:
    """A tracker of failed or aborted attempts at turns, so that a turn's wait times cover all attempts.

    Attempts belong to the same turn if they share the trajectory id and the time at which the turn became
    ready.
    """

    def __init__(self) -> None:
        self._earlier: dict[tuple[int, float], _EarlierAttempts] = {}

    def add_failed(self, turns: Mapping[str, Any]) -> list[int]:
        """Record failed attempts, and return the row indices of those that produced their turn's first token.

        An attempt that generated nothing counts as waiting time. If an attempt has no start time, its
        submission time is used.
        """
        names = ("trajectory_id", "ready_s", "submitted_s", "started_s", "first_token_s", "finished_s")
        with_tokens = np.flatnonzero(turns["output_tokens"] > 0)
        rows = zip(with_tokens.tolist(), *(turns[name][with_tokens].tolist() for name in names), strict=True)
        firsts: list[int] = []
        for row, trajectory_id, ready_s, submitted_s, started_s, first_token_s, failed_s in rows:
            began_s = started_s if started_s >= 0 else submitted_s
            before = self._earlier.get((trajectory_id, ready_s))
            if before is None:
                before = _EarlierAttempts(submitted_s, first_token_s if first_token_s >= 0 else began_s)
                firsts.append(row)
            self._earlier[trajectory_id, ready_s] = _EarlierAttempts(
                before.first_submitted_s,
                before.first_token_s,
                before.submitted_s + failed_s - submitted_s,
                before.running_s + failed_s - began_s,
            )
        return firsts

    def waits(self, turns: Any, ready_s: Floats) -> Waits:
        """Return the wait times of finished turns. Their failed attempts must be added first."""
        return self.times(turns, ready_s)[0]

    def times(self, turns: Any, ready_s: Floats) -> tuple[Waits, EngineTimes]:
        """Return the timings of finished turns, with and without the wait at the router.

        Both cover each turn's earlier failed attempts too.
        """
        found = Waits(*(turns[name] - ready_s for name in ("submitted_s", "started_s", "first_token_s")))
        queue_s, first_token_s, latency_s = (
            turns[name] - turns["submitted_s"] for name in ("started_s", "first_token_s", "finished_s")
        )
        engine = EngineTimes(queue_s, first_token_s, latency_s, np.zeros(len(ready_s), dtype=np.bool_))
        if not self._earlier:
            return found, engine
        for row, key in enumerate(zip(turns["trajectory_id"].tolist(), ready_s.tolist(), strict=True)):
            if earlier := self._earlier.pop(key, None):
                found.replica_s[row] = max(0.0, found.replica_s[row] - earlier.submitted_s)
                found.queue_s[row] = max(0.0, found.queue_s[row] - earlier.running_s)
                found.first_token_s[row] = earlier.first_token_s - key[1]
                engine.queue_s[row] += earlier.submitted_s - earlier.running_s
                engine.first_token_s[row] = earlier.first_token_s - earlier.first_submitted_s
                engine.latency_s[row] += earlier.submitted_s
                engine.is_continued[row] = True
        return found, engine


def waits_of(table: Any) -> Waits:
    """Return the wait times of the finished turns in a run's `turns` table, in row order."""
    is_done = (table["status"] == "finished").to_numpy()
    failed, done = ({name: table[name].to_numpy()[rows] for name in table} for rows in (~is_done, is_done))
    attempts = Attempts()
    attempts.add_failed(failed)
    return attempts.waits(done, done["ready_s"])
