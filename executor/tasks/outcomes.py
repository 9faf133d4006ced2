"""How an episode ended: the facts in a `Report`, and the one function that decides its `Outcome`.

A failure that the model caused is scored, and never above a wrong answer, so that failing does not pay. Any
other failure drops the episode. docs/reference/rewards.md gives the rules.
"""

import math
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, Final, TypeAlias

from libra.core.ids import Ending

START: Final = "start"
TURN: Final = "turn"
REWARD: Final = "reward"


class Cause(Enum):
    """Who caused a failure."""

    UNKNOWN = auto()
    """No other answer has worked yet, so the code may fail on every answer."""
    MODEL = auto()
    MACHINE = auto()


@dataclass(frozen=True, slots=True)
class Failure:
    """An exception or timeout of an environment, a reward function or an agent.

    Attributes:
        kind: The exception's category, from `executor.tasks.environments.faults`.
        stage: What failed: `START`, `TURN`, `REWARD`, or a tool, as "tool NAME".
        limit: The limit that the model had run into, such as `tokens` or `tool_call`, if any.
        ending: The end reason, if it does not follow from the other fields.
        given_reward: The `reward_on_error` that applies.
        outage_limit_s: The failing service's own replacement for `executor.outage_limit_s`.
    """

    message: str
    kind: str = ""
    stage: str = TURN
    cause: Cause = Cause.UNKNOWN
    limit: str = ""
    ending: str = ""
    given_reward: float | None = None
    traceback: str = ""
    outage_limit_s: float | None = None


@dataclass(frozen=True, slots=True)
class Scores:
    """What reward functions returned or logged besides the reward.

    Attributes:
        parts: Each function's unweighted score.
        metrics, columns: The values of the group and of this episode that the functions logged.
        group_s: The time to score the whole group, excluding the wait for a slot.
    """

    parts: Mapping[str, float] = field(default_factory=dict)
    metrics: Mapping[str, float] = field(default_factory=dict)
    columns: Mapping[str, Any] = field(default_factory=dict)
    group_s: float = 0.0


@dataclass(frozen=True, slots=True)
class Report:
    """The facts about an episode whose last turn is over. It has a reward, a failure or a `group_input`.

    Attributes:
        reason: Why the environment or agent ended the episode, if it said so.
        full: The limit that denied the episode another turn, `context` or `calls`, if any.
        cut_off_by: The limit that truncated the last turn, `tokens` or `context`, if any.
        grader_ending: Why the grader did not finish, if it gave a reward anyway.
        group_input: The input of a reward function that scores the whole group.
        waited_s: The time queued for slots since the last turn.
        retry: Examines a failure of unknown cause again, once other answers may have worked.
    """

    reward: float = math.nan
    failure: Failure | None = None
    reason: str = ""
    full: str = ""
    cut_off_by: str = ""
    grader_ending: str = ""
    scores: Scores = Scores()
    group_input: Any = None
    waited_s: float = 0.0
    retry: "Callable[[], Awaitable[Report]] | None" = None


@dataclass(frozen=True, slots=True)
class Rewarded:
    """The outcome of an episode that earned its reward."""

    ending: str
    reward: float
    scores: Scores = Scores()


@dataclass(frozen=True, slots=True)
class Penalized:
    """The outcome of an episode that the model made fail. It is trained on.

    Attributes:
        limit: The limit that it ran into, or "" for any other failure.
        is_given: Whether `reward` comes from the config, instead of being the lowest known reward.
    """

    ending: str
    reward: float
    message: str
    limit: str = ""
    is_given: bool = False

    @property
    def is_fault(self) -> bool:
        """Whether the failure may point to a defect, because neither a limit nor the config accounts for it."""
        return not (self.limit or self.is_given)


@dataclass(frozen=True, slots=True)
class Dropped:
    """The outcome of an episode whose failure is not known to be the model's. It has no reward."""

    ending: str
    message: str
    cause: Cause = Cause.MACHINE


Outcome: TypeAlias = Rewarded | Penalized | Dropped


def decide(report: Report, limit_reward: float | None, lowest_reward: float | None) -> Outcome | None:
    """Return an episode's outcome, or None if that depends on its group, which is not complete yet.

    Args:
        limit_reward: The reward at a limit, if the config gives one.
        lowest_reward: The reward of any other failure that the model caused, or None while the group is
            incomplete.
    """
    ending, failure = ending_of(report), report.failure
    if failure is None:
        return None if report.group_input else Rewarded(ending, report.reward, report.scores)
    if failure.cause is Cause.UNKNOWN and lowest_reward is None:
        return None
    if failure.given_reward is not None:
        return Penalized(ending, failure.given_reward, failure.message, is_given=True)
    if failure.cause is not Cause.MODEL:
        return Dropped(ending, failure.message, failure.cause)
    if failure.limit and limit_reward is not None:
        return Penalized(ending, limit_reward, failure.message, failure.limit, is_given=True)
    return None if lowest_reward is None else Penalized(ending, lowest_reward, failure.message, failure.limit)


def ending_of(report: Report) -> str:
    """Return why an episode ended, as the value of an `Ending`."""
    if (failure := report.failure) is None:
        # With more tokens, the model might have answered.
        cut_off_by = report.cut_off_by if report.reason in ("", Ending.TURNS) else ""
        ending = report.grader_ending or report.full or cut_off_by or report.reason or Ending.ANSWER
    elif failure.limit and failure.cause is not Cause.MACHINE and failure.given_reward is None:
        ending = (report.cut_off_by if failure.limit == Ending.TOKENS else "") or failure.limit
    else:
        ending = failure.ending or (Ending.NO_VERDICT if failure.stage == REWARD else Ending.FAILED)
    return str(Ending.TURNS if ending == "calls" else ending)
