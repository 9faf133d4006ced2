"""How long turns waited, also where an abort or a failure split them into several attempts."""

from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from libra.workloads.table import Floats


class Waits(NamedTuple):
    """The seconds that each finished turn waited for a replica, for an engine step, and for its first token.

    The `engine_` times leave out the router's part. is_continued: an earlier attempt generated some of its tokens.
    """

    replica_s: Floats
    queue_s: Floats
    first_token_s: Floats
    engine_queue_s: Floats
    engine_first_token_s: Floats
    engine_latency_s: Floats
    is_continued: npt.NDArray[np.bool_]


class _Earlier(NamedTuple):
    """A turn's attempts that ended early with tokens.

    It holds when the first was submitted and gave a token, and the seconds of all on replicas and in engine steps.
    """

    first_submitted_s: float
    first_token_s: float
    submitted_s: float = 0.0
    running_s: float = 0.0


class Attempts:
    """Remembers failed attempts until their turn finishes. All attempts of a turn have the same `ready_s`."""

    def __init__(self) -> None:
        self._earlier: dict[tuple[int, float], _Earlier] = {}

    def add_failed(self, turns: Mapping[str, Any]) -> list[int]:
        """Note rows of failed attempts, and return those that gave their turn its first token.

        An attempt without a token only waited, and one without times began at once.
        """
        names = ("trajectory_id", "ready_s", "submitted_s", "started_s", "first_token_s", "finished_s")
        with_tokens = np.flatnonzero(turns["output_tokens"] > 0)
        rows = zip(with_tokens.tolist(), *(turns[name][with_tokens].tolist() for name in names), strict=True)
        firsts: list[int] = []
        for row, trajectory_id, ready_s, submitted_s, started_s, first_token_s, failed_s in rows:
            began_s = started_s if started_s >= 0 else submitted_s
            before = self._earlier.get((trajectory_id, ready_s))
            if before is None:
                before = _Earlier(submitted_s, first_token_s if first_token_s >= 0 else began_s)
                firsts.append(row)
            self._earlier[trajectory_id, ready_s] = _Earlier(
                before.first_submitted_s,
                before.first_token_s,
                before.submitted_s + failed_s - submitted_s,
                before.running_s + failed_s - began_s,
            )
        return firsts

    def waits(self, turns: Any, ready_s: Floats) -> Waits:
        """Return the waits of finished turns, whose failed attempts must have been added."""
        submitted_s, started_s, first_token_s = (
            turns["submitted_s"],
            turns["started_s"],
            turns["first_token_s"],
        )
        found = Waits(
            replica_s=submitted_s - ready_s,
            queue_s=started_s - ready_s,
            first_token_s=first_token_s - ready_s,
            engine_queue_s=started_s - submitted_s,
            engine_first_token_s=first_token_s - submitted_s,
            engine_latency_s=turns["finished_s"] - submitted_s,
            is_continued=np.zeros(len(ready_s), dtype=np.bool_),
        )
        if not self._earlier:
            return found
        for row, key in enumerate(zip(turns["trajectory_id"].tolist(), ready_s.tolist(), strict=True)):
            if earlier := self._earlier.pop(key, None):
                found.replica_s[row] = max(0.0, found.replica_s[row] - earlier.submitted_s)
                found.queue_s[row] = max(0.0, found.queue_s[row] - earlier.running_s)
                found.first_token_s[row] = earlier.first_token_s - key[1]
                found.engine_queue_s[row] += earlier.submitted_s - earlier.running_s
                found.engine_first_token_s[row] = earlier.first_token_s - earlier.first_submitted_s
                found.engine_latency_s[row] += earlier.submitted_s
                found.is_continued[row] = True
        return found


def waits_of(table: Any) -> Waits:
    """Return the waits of the finished rows of a run's table `turns`, in their order."""
    is_done = (table["status"] == "finished").to_numpy()
    failed, done = ({name: table[name].to_numpy()[rows] for name in table} for rows in (~is_done, is_done))
    attempts = Attempts()
    attempts.add_failed(failed)
    return attempts.waits(done, done["ready_s"])
