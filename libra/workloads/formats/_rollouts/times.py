"""Takes the times that cannot be right out of a log's rollouts, and counts them."""

from math import isfinite

from libra.workloads.formats._rollouts.record import Rollout


class BadTimes:
    """The negative and the unfinished times of one log."""

    def __init__(self) -> None:
        self._count = 0
        self._first = ""

    def take_out(self, rollout: Rollout, place: str) -> None:
        """Replace each such time of a rollout by 0. place: of its record."""
        if rollout.start_s is not None:
            rollout.start_s = self._usable(rollout.start_s, place, "the start of its sandbox")
        for index, turn in enumerate(rollout.turns):
            if turn.tool_latency_s is not None and not _is_time(turn.tool_latency_s):
                is_last = index + 1 == len(rollout.turns)
                what = "its scoring" if is_last else f"the call after turn {index}"
                rollout.turns[index] = turn._replace(
                    tool_latency_s=self._usable(turn.tool_latency_s, place, what)
                )

    def warnings(self) -> list[str]:
        """Return a line with their number and the first of them, or none."""
        if not self._count:
            return []
        return [
            f"{self._count} times are negative or lack an end, and count as 0 s; the first is {self._first}"
        ]

    def _usable(self, seconds: float, place: str, what: str) -> float:
        if _is_time(seconds):
            return seconds
        self._count += 1
        value = f"takes {seconds:g} s" if isfinite(seconds) else "has no usable start or end"
        self._first = self._first or f"in {place}, where {what} {value}"
        return 0.0


def _is_time(seconds: float) -> bool:
    return isfinite(seconds) and seconds >= 0
