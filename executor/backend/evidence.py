"""The recent calls of a service, such as a judge, a tool or a sandbox, which show whether it works.

A call is *fresh* if it is the first for its answer. Calls are ordered by `tick`, because clocks can tie.
"""

import itertools
import math
from collections import Counter, defaultdict, deque
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Final, NamedTuple, TypeAlias

from executor.tasks.environments.data_source import source_of
from executor.tasks.episodes import Episode
from executor.tasks.outcomes import Failure
from libra.core.ids import GroupId, TrajectoryId

tick: Final = itertools.count(1).__next__
"""Returns a number that is larger than all earlier ones."""

ErrorKey: TypeAlias = tuple[str, ...]

NEARLY_ALL: Final = 9
"""The ratio of failing calls to working ones above which a service is down."""
WINDOW: Final = 128
"""The number of recent calls over which rates are measured."""
_SHORT_WINDOW: Final = 16
_MIN_REWARD_FRACTION: Final = 0.1
"""The fraction of recent calls below which a level of reward is too rare to wait for."""


def error_key(failure: Failure) -> ErrorKey:
    """Return what identifies an error across answers: its kind, and the place that raised it."""
    frames = [line for line in failure.traceback.splitlines() if line.startswith("  File ")]
    return failure.kind, *frames[-3:]


class Caller(NamedTuple):
    """The episode, or the group, that calls a service.

    Attributes:
        environment: The name of its source in a mix, or "".
        source: Its data source, which a row can name too.
        started: The tick at which it started.
    """

    environment: str
    source: str
    group_id: GroupId
    trajectory_id: TrajectoryId
    started: int

    @classmethod
    def of(cls, episode: Episode, started: int) -> "Caller":
        """Describe an episode as a caller."""
        return cls(episode.source, source_of(episode), episode.group_id, episode.trajectory_id, started)


class Span(NamedTuple):
    """The ticks at which a call began and ended."""

    began: int
    ended: int


class _Working(NamedTuple):
    span: Span
    reward: float | None
    transient_errors: frozenset[ErrorKey]


@dataclass(slots=True, eq=False)
class Streak:
    """The fresh calls of a service that have failed since the last one worked.

    Attributes:
        after: The tick at which that working call ended.
        episodes: The episodes that failed, by their error.
        new_groups: The groups that started after that call, and failed although the model had hit no limit. The
            others prove little: the last answers of a batch are the longest, and may fail for that reason.
        began_s, version: The time of the first failure since the last train step, and that step.
        scouts: The ticks at which groups were given up, so that others bring fresh calls.
        outage_errors: The errors among them that were found to be an outage.
        closed_by: The call that worked next, if any.
    """

    after: int = 0
    episodes: dict[ErrorKey, set[TrajectoryId]] = field(default_factory=dict)
    groups: set[GroupId] = field(default_factory=set)
    new_groups: set[GroupId] = field(default_factory=set)
    began_s: float = math.inf
    version: int = -1
    scouts: list[int] = field(default_factory=list)
    next_scout_s: float = 0.0
    outage_errors: set[ErrorKey] = field(default_factory=set)
    closed_by: Span | None = None

    @property
    def num_episodes(self) -> int:
        """The number of episodes that failed, counting one with several errors for each of them."""
        return sum(map(len, self.episodes.values()))


class Service:
    """The live evidence about one stage of a data source's episodes, such as their start, a tool or their reward.

    Attributes:
        proven: The errors that recurred while the service worked, with the most episodes that had one in a row.
    """

    def __init__(self) -> None:
        self.streak = Streak()
        self.proven = Counter[ErrorKey]()
        self.num_worked = self.num_failed = 0
        self._given_up: dict[int, list[int]] = {}
        self._ever_transient: set[ErrorKey] = set()
        self._steps_in_doubt = defaultdict[ErrorKey, set[int]](set)
        self._recent = deque[_Working](maxlen=WINDOW)

    def note_working(
        self, began: int, reward: float | None = None, transient_errors: Collection[ErrorKey] = ()
    ) -> None:
        """Record a call that has just worked.

        Args:
            transient_errors: The errors that the same answer got before, which therefore did not depend on it.
        """
        span = self.streak.closed_by = Span(began, tick())
        self.streak = Streak(span.ended)
        self._recent.append(_Working(span, reward, frozenset(transient_errors)))
        self.num_worked += 1
        self._ever_transient.update(transient_errors)

    def note_failed(self, caller: Caller, failure: Failure, now_s: float, version: int) -> None:
        """Record a fresh call that has just failed."""
        streak = self.streak
        if version != streak.version:  # A run that still trains is not held up.
            streak.began_s, streak.version, streak.scouts = now_s, version, []
        streak.episodes.setdefault(error_key(failure), set()).add(caller.trajectory_id)
        streak.groups.add(caller.group_id)
        if caller.started > streak.after and not failure.limit:
            streak.new_groups.add(caller.group_id)
        self.num_failed += 1

    def note_given_up(self, error: ErrorKey, version: int) -> None:
        """Record that a group has been given up for lack of evidence about an error.

        An error that comes last in two train steps, and that has never been transient, counts as proven.
        """
        self._steps_in_doubt[error].add(version)
        if len(self._steps_in_doubt[error]) > 1 and error not in self._ever_transient:
            self.proven[error] = max(self.proven[error], 1)
        self.streak.scouts.append(now := tick())
        self._given_up = {version: [*self._given_up.get(version, ()), now]}

    def given_up_before(self, caller: Caller, version: int) -> int | None:
        """Return the tick at which a group was given up in this train step, if that was before `caller` started."""
        return next((each for each in self._given_up.get(version, ()) if each < caller.started), None)

    def num_given_up(self, version: int) -> int:
        """Return the number of groups that were given up in this train step."""
        return len(self._given_up.get(version, ()))

    def has_worked_since(self, failed: Span, *, needs_lowest: bool = True) -> bool:
        """Return whether calls have worked that began and ended later than a failed one.

        They must have earned both the lowest reward and a higher one, if both are common. A reward function may
        call its judge only for right answers, or only for wrong ones. Without `needs_lowest`, a higher one suffices.
        """
        later = [
            each for each in self._recent if each.span.began > failed.began and each.span.ended > failed.ended
        ]
        rewards = [each.reward for each in self._recent if each.reward is not None]
        if not later or not rewards:
            return bool(later)
        lowest = min(rewards)
        levels = Counter(each == lowest for each in rewards)
        common = {level for level, count in levels.items() if count >= _MIN_REWARD_FRACTION * len(rewards)}
        found = {each.reward == lowest for each in later if each.reward is not None}
        return common <= found or (False in found and not needs_lowest)

    def is_transient(self, error: ErrorKey) -> bool:
        """Return whether a retry has lately succeeded after this error."""
        return any(error in each.transient_errors for each in self._recent)

    def chance_of(self, error: ErrorKey) -> float:
        """Return the measured probability that a call gets this error whatever its answer is."""
        hits = [error in each.transient_errors for each in self._recent]
        # Laplace's rule of succession. The short window notices a service that has just become unreliable.
        recent = sum(hits[-_SHORT_WINDOW:]) / (_SHORT_WINDOW + 1)
        return max((sum(hits) + 1) / (len(hits) + 2), recent)
