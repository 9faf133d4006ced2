"""Tells whether a tool was down when one of its calls raised an error or timed out.

Such a call is never repeated, because it may have had an effect. The evidence is the calls around it: the tool was
down if more episodes got that error in a row than its usual rate explains.
"""

from collections import Counter, deque
from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

from executor.backend.evidence import WINDOW, Caller, ErrorKey, Service, Streak, error_key, tick
from executor.tasks.outcomes import Failure
from libra.core.ids import GroupId, ToolStatus, TrajectoryId

_CHANCE: Final = 1e-5
"""The probability below which a run of errors is not put down to chance or to the model."""
_MAX_RATE: Final = 0.6
"""The highest rate of errors that counts as usual."""


class _State(Enum):
    RUNNING = auto()
    WORKED = auto()
    FAILED = auto()
    INCONCLUSIVE = auto()


@dataclass(slots=True, eq=False)
class ToolUse:
    """One fresh call of a tool.

    Attributes:
        previous, following: Its neighbours in the order in which calls began. Links end at a call that worked.
        streak: The calls that failed with it in the order in which calls ended.
        was_down: Whether the tool was down during this failed call, or None while that is unknown.
    """

    caller: Caller
    began: int
    state: _State = _State.RUNNING
    previous: "ToolUse | None" = None
    following: "ToolUse | None" = None
    ended: int = 0
    failure: Failure | None = None
    error: ErrorKey = ()
    has_timed_out: bool = False
    streak: Streak | None = None
    was_down: bool | None = None

    def neighbours(self) -> Iterator["ToolUse"]:
        """Yield this call, and those around it up to the nearest working call on each side."""
        earlier: ToolUse | None = self
        while earlier is not None and earlier.state is not _State.WORKED:
            yield earlier
            earlier = earlier.previous
        later = self.following
        while later is not None and later.state is not _State.WORKED:
            yield later
            later = later.following


class Tool(Service):
    """The live evidence about one tool of an environment.

    Attributes:
        num_outages: How often each group has been found to have met an outage of the tool.
    """

    def __init__(self) -> None:
        super().__init__()
        self.num_outages = Counter[GroupId]()
        self._last: ToolUse | None = None
        self._undecided: list[ToolUse] = []
        self._usual = deque[ErrorKey](maxlen=WINDOW)
        """The errors of recent calls while the tool was up. A call that worked has an empty key."""
        self._num_since_success = WINDOW

    def begin(self, caller: Caller) -> ToolUse:
        """Record that a call begins."""
        use = ToolUse(caller, tick(), previous=self._last)
        if self._last is not None:
            self._last.following = use
        self._last = use
        return use

    def note_result(self, use: ToolUse, status: ToolStatus) -> None:
        """Record that a call has returned a result of the tool's own."""
        self._num_since_success = 0 if status is ToolStatus.SUCCESS else self._num_since_success + 1
        if 0 < self._num_since_success < WINDOW:  # A tool can reject a call without asking its service.
            use.state = _State.INCONCLUSIVE
            return
        use.state, use.previous = _State.WORKED, None
        self.note_working(use.began)
        self._usual.append(())
        self._undecided = [each for each in self._undecided if self.decide(each) is None]

    def note_error(
        self, use: ToolUse, failure: Failure, status: ToolStatus, now_s: float, version: int
    ) -> None:
        """Record that a call has raised an error or timed out, which the model then sees."""
        use.state, use.ended, use.failure, use.error = _State.FAILED, tick(), failure, error_key(failure)
        use.streak, use.has_timed_out = self.streak, status is ToolStatus.TIMEOUT
        self.note_failed(use.caller, failure, now_s, version)
        self._undecided.append(use)

    def abandon(self, use: ToolUse) -> None:
        """Record that a call has ended without a result, unless it has one."""
        if use.state is _State.RUNNING:
            use.state = _State.INCONCLUSIVE

    def decide(self, use: ToolUse) -> bool | None:
        """Return whether the tool was down during a failed call, or None until a later call has worked."""
        if use.was_down is None and self._is_enclosed(use):
            self.settle(use, was_down=self.looks_down(use))
        return use.was_down

    def settle(self, use: ToolUse, *, was_down: bool) -> None:
        """Record whether the tool was down during a failed call."""
        use.was_down = was_down
        if not was_down:
            self._usual.append(use.error)
        elif use.streak is not None:
            use.streak.outage_errors.add(use.error)

    def is_usual(self, error: ErrorKey) -> bool:
        """Return whether calls have lately got this error while the tool was up."""
        return error in self._usual

    def looks_down(self, use: ToolUse) -> bool:
        """Return whether more episodes got this call's error in a row than its usual rate explains."""
        if use.streak is not None and use.error in use.streak.outage_errors:
            return True
        num_episodes = len(self._episodes_like(use))
        if not (count := self._usual.count(use.error)):
            return num_episodes > 1
        return min(_MAX_RATE, (count + 1) / (len(self._usual) + 2)) ** num_episodes < _CHANCE

    def groups_around(self, use: ToolUse) -> set[GroupId]:
        """Return the groups whose calls failed in a row with this one."""
        return {each.caller.group_id for each in use.neighbours() if each.state is _State.FAILED}

    def _episodes_like(self, use: ToolUse) -> set[TrajectoryId]:
        episodes = {each.caller.trajectory_id for each in use.neighbours() if each.error == use.error}
        assert use.streak is not None
        # An outage also breaks the calls in flight, which began among working ones. A timeout ends late anyway.
        closer = use.streak.closed_by
        if not use.has_timed_out and (closer is None or closer.began > use.ended):
            episodes |= use.streak.episodes[use.error]
        return episodes

    def _is_enclosed(self, use: ToolUse) -> bool:
        assert use.streak is not None
        if use.streak.closed_by is None and not use.has_timed_out:
            return False
        return all(each.state is not _State.RUNNING and each.following for each in use.neighbours())
