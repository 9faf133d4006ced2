"""Removal and counting of invalid durations in a log's rollouts."""

from math import isfinite

from libra.workloads.formats.rollouts.record import Rollout


class BadTimes:
    """A filter that zeroes and counts the negative or non-finite durations in a rollout log."""

    def __init__(self) -> None:
        self._count = 0
        self._first = ""

    def take_out(self, rollout: Rollout, place: str) -> None:
        """Replace a rollout's negative or non-finite durations with 0.

        Args:
            place: The record's location, for the warning.
        """
        if rollout.start_s is not None:
            rollout.start_s = self._valid_or_zero(rollout.start_s, place, "the start of its sandbox")
        for index, turn in enumerate(rollout.turns):
            if turn.tool_latency_s is not None and not _is_valid_duration(turn.tool_latency_s):
                is_last = index + 1 == len(rollout.turns)
                what = "its scoring" if is_last else f"the call after turn {index}"
                rollout.turns[index] = turn._replace(
                    tool_latency_s=self._valid_or_zero(turn.tool_latency_s, place, what)
                )

    def warnings(self) -> list[str]:
        """Return a warning with the number of invalid durations and the first example, if there were any."""
        if not self._count:
            return []
        return [
            f"{self._count} times are negative or lack an end, and count as 0 s; the first is {self._first}"
        ]

    def _valid_or_zero(self, seconds: float, place: str, what: str) -> float:
        if _is_valid_duration(seconds):
            return seconds
        self._count += 1
        value = f"takes {seconds:g} s" if isfinite(seconds) else "has no usable start or end"
        self._first = self._first or f"in {place}, where {what} {value}"
        return 0.0


def _is_valid_duration(seconds: float) -> bool:
    return isfinite(seconds) and seconds >= 0
