"""How an episode ended (`Report`), and the decision to reward, penalize or drop it (`Outcome`).

By default, a failure that the model caused is trained on with the lowest reward, so failing does not pay. Any other
failure drops the episode, unless `reward_on_error` covers it. docs/reference/rewards.md gives the rules.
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
TOOL: Final = "tool "
"""The prefix of a tool's stage, which its name follows."""
UNDECIDED: Final = "undecided"
"""The kind of a failure whose group is sampled again, because a service was or may have been down."""


class Cause(Enum):
    """Whether an episode's failure is due to the model, the infrastructure (`MACHINE`) or an unknown cause."""

    UNKNOWN = auto()
    """The evidence does not tell yet."""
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
        given_reward: The configured fallback reward (`reward_on_error`), if any.
        outage_limit_s: How long the failing service may be down, if it overrides `executor.outage_limit_s`.
        is_shown: Whether it is a tool's error that the model has seen.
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
    is_shown: bool = False


@dataclass(frozen=True, slots=True)
class Scores:
    """The details that reward functions returned or logged for an episode, besides its total reward.

    Attributes:
        parts: The reward's components, as in `executor.tasks.rewards.groups.Reward`.
        metrics, columns: The values that the functions logged for the whole group, and for this episode.
        group_s: The time to score the whole group, excluding queueing behind concurrency limits.
    """

    parts: Mapping[str, float] = field(default_factory=dict)
    metrics: Mapping[str, float] = field(default_factory=dict)
    columns: Mapping[str, Any] = field(default_factory=dict)
    group_s: float = 0.0


@dataclass(frozen=True, slots=True)
class Report:
    """How an episode ended: with a reward, a failure, or a `group_input` that awaits scoring with its group.

    Attributes:
        reason: Why the environment or agent ended the episode, if it said so.
        full: The limit that denied the episode another turn, `context` or `calls`, if any.
        cut_off_by: The limit that truncated the last turn, `tokens` or `context`, if any.
        grader_ending: Why the grader did not finish, if it gave a reward anyway.
        group_input: The input of a reward function that scores the whole group.
        waited_s: The time spent queued behind concurrency limits since the last turn.
        retry: Returns the final report, if that must wait for evidence that a service was up.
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
    """The outcome of an episode that was scored normally, without a failure."""

    ending: str
    reward: float
    scores: Scores = Scores()


@dataclass(frozen=True, slots=True)
class Penalized:
    """The outcome of a failure that the model caused or `reward_on_error` covers. The episode is trained on.

    Attributes:
        limit: The limit that the model hit, such as `tokens`, or "" for any other failure.
        is_given: Whether `reward` comes from the config, instead of being the lowest known reward.
    """

    ending: str
    reward: float
    message: str
    limit: str = ""
    is_given: bool = False

    @property
    def is_fault(self) -> bool:
        """Whether the failure may indicate a bug, because no limit was hit and no configured reward covers it."""
        return not (self.limit or self.is_given)


@dataclass(frozen=True, slots=True)
class Dropped:
    """The outcome of an episode whose failure is not known to be the model's. It has no reward."""

    ending: str
    message: str


Outcome: TypeAlias = Rewarded | Penalized | Dropped


def decide(report: Report, limit_reward: float | None, lowest_reward: float | None) -> Outcome | None:
    """Decide whether an episode is rewarded, penalized or dropped. Return None if that must wait for its group.

    Args:
        limit_reward: The configured reward for an episode that fails by hitting a limit, if any.
        lowest_reward: The reward of any other failure that the model caused, or None while the group is
            incomplete.
    """
    ending, failure = ending_of(report), report.failure
    if report.retry or (failure is None and report.group_input):
        return None
    if failure is None:
        return Rewarded(ending, report.reward, report.scores)
    if failure.given_reward is not None:
        return Penalized(ending, failure.given_reward, failure.message, is_given=True)
    if failure.cause is not Cause.MODEL:
        return Dropped(ending, failure.message)
    if failure.limit and limit_reward is not None:
        return Penalized(ending, limit_reward, failure.message, failure.limit, is_given=True)
    return None if lowest_reward is None else Penalized(ending, lowest_reward, failure.message, failure.limit)


def ending_of(report: Report) -> str:
    """Return why an episode ended, as the value of an `Ending`."""
    if (failure := report.failure) is None:
        # With more tokens, the model might have answered.
        cut_off_by = report.cut_off_by if report.reason in ("", Ending.TURNS) else ""
        ending = report.grader_ending or report.full or cut_off_by or report.reason or Ending.ANSWER
    elif (
        failure.limit
        and failure.given_reward is None
        and (failure.cause is Cause.MODEL or failure.kind == failure.limit)
    ):
        ending = (report.cut_off_by if failure.limit == Ending.TOKENS else "") or failure.limit
    else:
        ending = failure.ending or (Ending.NO_VERDICT if failure.stage == REWARD else Ending.FAILED)
    return str(Ending.TURNS if ending == "calls" else ending)
