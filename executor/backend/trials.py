"""Decides whether an episode failed by chance, in an outage, or because of the model's answer.

The evidence is live: the calls of other episodes, and the retries of the failed one. A failure is the model's only
if it recurs while the service works, more often than chance explains. If no other episode is left to show that, the
group is sampled again, which brings fresh calls. docs/reference/rewards.md gives the rules.
"""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager
from dataclasses import replace
from typing import Final

from executor.backend.evidence import NEARLY_ALL, Caller, ErrorKey, Service, Span, error_key, tick
from executor.backend.outages import Outages, Wait, now_s
from executor.backend.tool_evidence import Tool
from executor.tasks.environments.faults import DECLARED, INFRASTRUCTURE
from executor.tasks.outcomes import START, TOOL, UNDECIDED, Cause, Failure, Report
from libra.core.ids import Ending, TrajectoryId

_CHANCE: Final = 1e-4
"""The probability below which a round of failed retries is not put down to chance."""
_MIN_RETRIES: Final = 7
"""The retries of a round if they are quick, since a service can turn unreliable before that is measured."""
_QUICK_S: Final = 10.0
_DOUBT_FRACTION: Final = 0.4
"""The part of the outage limit for which a likely outage is awaited before any group is given up."""
_SHORT_DOUBT_S: Final = 5.0
_LIKELY_EPISODES: Final = 4
"""The number of episodes with one error in a row that makes an outage likely."""
NUM_SCOUTS: Final = 3
"""The number of groups whose fresh calls confirm an outage."""
MAX_DELAY_S: Final = 8.0
_MAX_GIVEN_UP: Final = 8
"""The number of groups that are sampled again in one train step for lack of evidence."""
_MAX_MOVES: Final = 8
_MAX_TOOLS: Final = 256
_MAX_SHOWN: Final = 8


class Trials:
    """The evidence about one environment's services, and the episodes that can still add to it.

    Args:
        version: Returns the number of train steps so far.
    """

    def __init__(self, outages: Outages, version: Callable[[], int] = int) -> None:
        self.outages, self.version = outages, version
        self._services = defaultdict[tuple[str, str], Service](Service)
        self._tools: dict[tuple[str, str], Tool] = {}
        self._running = defaultdict[str, set[TrajectoryId]](set)
        self._shown: set[ErrorKey] = set()

    def service(self, caller: Caller, stage: str) -> Service:
        """Return the evidence about a stage. Each data source has its own, since it may have its own judge."""
        return self.tool(caller, stage) if stage.startswith(TOOL) else self._services[caller.source, stage]

    def tool(self, caller: Caller, stage: str) -> Tool:
        """Return the evidence about a tool. The longest unused is forgotten, since a model can make up names."""
        key = caller.environment, stage
        tool = self._tools[key] = self._tools.pop(key, None) or Tool()
        if len(self._tools) > _MAX_TOOLS:
            del self._tools[next(iter(self._tools))]
        return tool

    def set_running(self, caller: Caller, is_running: bool) -> None:
        """Record whether an episode is on its way to further fresh calls."""
        running = self._running[caller.source]
        (running.add if is_running else running.discard)(caller.trajectory_id)

    def num_running(self, source: str) -> int:
        """Return the number of a data source's episodes that are on their way to further fresh calls."""
        return len(self._running[source])

    @contextmanager
    def waiting(self, failure: Failure) -> Generator[Wait]:
        """Print an error the first time that it occurs, and register the episode as waiting during the block."""
        if (key := error_key(failure)) not in self._shown and len(self._shown) < _MAX_SHOWN:
            self._shown.add(key)
            what = "a tool failed" if failure.is_shown else "an episode failed, and is tried again"
            self.outages.say(f"warning: {what}: {failure.message}\n{failure.traceback}".rstrip())
        with self.outages.waiting(failure) as wait:
            yield wait

    def give_up(self, service: Service, failure: Failure, *, drops: bool) -> Failure:
        """Return the failure with which a group is sampled again, or else dropped, so that fresh calls follow."""
        service.note_given_up(error_key(failure), self.version())
        return given_up(failure, drops=drops)

    def doubt_s(self, failure: Failure, *, is_likely_outage: bool = True) -> float:
        """Return how long a failure waits for evidence before any group is given up."""
        long_s = _DOUBT_FRACTION * self.outages.limit_of(failure)
        return long_s if is_likely_outage else min(_SHORT_DOUBT_S, long_s)


def given_up(failure: Failure, *, drops: bool) -> Failure:
    """Return the failure that drops an episode unscored, or else has its group sampled again."""
    if drops:
        return replace(failure, cause=Cause.MACHINE, given_reward=None)
    return Failure(failure.message, UNDECIDED, cause=Cause.MACHINE, ending=Ending.INTERRUPTED)


class Trial:
    """The retries of one failed episode, or of one failed call for a group.

    Args:
        began: The tick at which the failed call began.
        can_resample: Whether a group can be sampled again for lack of evidence.
    """

    def __init__(
        self, trials: Trials, caller: Caller, failure: Failure, began: int, *, can_resample: bool = True
    ) -> None:
        self._trials, self._caller, self._can_resample = trials, caller, can_resample
        self._errors: set[ErrorKey] = set()
        self._num_moves, self._first_s = 0, now_s()
        self._begin(failure, began)

    def _begin(self, failure: Failure, began: int) -> None:
        """Start to examine the stage at which the episode has failed."""
        self._failure, self._failed = failure, Span(began, tick())
        self._errors.add(error_key(failure))
        service = self._service = self._trials.service(self._caller, failure.stage)
        service.note_failed(self._caller, failure, now_s(), self._trials.version())
        self._streak, self._num_before = service.streak, (service.num_worked, service.num_failed)
        self._num_rounds = self._num_retries = self._num_in_round = self._num_hidden = 0
        self._round_s = self._delay_s = 0.0

    async def run[T](
        self, retry: Callable[[], Awaitable[T | Failure]], is_wanted: Callable[[], bool], *, may_defer: bool
    ) -> T | Failure:
        """Retry until that works or the cause is known. Return the retry's result, or the failure with its cause.

        Args:
            is_wanted: Returns false once the episode has been dropped.
            may_defer: Whether to return an unknown cause if evidence is slow to come. The episode can then free its
                place for others, and `run` continues later.

        Raises:
            OutageError: If the service stays down.
        """
        with self._trials.waiting(self._failure) as wait:
            while is_wanted():
                if verdict := await self._until_retry(wait, may_defer):
                    return verdict
                was_up, began, began_s = self._is_up(), tick(), now_s()
                if not isinstance(result := await retry(), Failure):
                    self._service.note_working(began, reward_level(result), self._errors)
                    return result
                if result.cause is not Cause.UNKNOWN:
                    return result
                wait.message = result.message
                if result.stage == self._failure.stage:
                    if verdict := self._count(result, began, now_s() - began_s, was_up):
                        return verdict
                elif (moves := self._num_moves + 1) > _MAX_MOVES:
                    return given_up(result, drops=True)
                else:
                    self._num_moves = moves
                    self._begin(result, began)
        return given_up(self._failure, drops=True)

    def _count(self, failure: Failure, began: int, took_s: float, was_up: bool) -> Failure | None:
        """Count a failed retry, and return the failure with its cause once chance is ruled out."""
        service, key = self._service, error_key(failure)
        self._errors.add(key)
        is_transient = service.is_transient(key)
        if is_transient and not service.is_transient(error_key(self._failure)):
            # A passing fault has hidden the answer's own error. If that goes on, the service may be down.
            self._num_hidden += 1
            if self._num_hidden > _MIN_RETRIES:
                self._begin(failure, began)
            return None
        self._failure, self._num_hidden = failure, 0
        self._num_retries, self._round_s = self._num_retries + 1, self._round_s + took_s
        self._num_in_round = self._num_in_round + 1 if was_up else 0
        if was_up:
            self._delay_s = min(0.01 * 2 ** min(self._num_in_round, 8), 1.0)
        else:
            longest_s = MAX_DELAY_S * (1 if self._is_likely_outage() else 4)
            self._delay_s = min(max(0.1, self._delay_s * (1.5 if is_transient else 3)), longest_s)
        is_enough = (self._num_in_round if is_transient else self._num_retries) >= _MIN_RETRIES
        if not (was_up and (is_enough or self._round_s >= _QUICK_S)):
            return None
        if service.chance_of(key) ** (self._num_in_round + 1) > _CHANCE:
            return None
        is_models = failure.stage != START and failure.kind != DECLARED
        if is_models and is_transient and not self._num_rounds:
            # Chance may have caused the first failure, and an outage the others. So it takes a second round.
            self._failed, self._num_rounds, self._num_in_round, self._round_s = Span(began, tick()), 1, 0, 0.0
            return None
        service.proven[key] = max(service.proven[key], len(self._streak.episodes.get(key, ())), 1)
        return replace(failure, cause=Cause.MODEL if is_models else Cause.MACHINE)

    def _is_up(self) -> bool:
        """Return whether the evidence says that the service has worked since the failure."""
        service, streak, trials = self._service, self._service.streak, self._trials
        num_worked, num_failed = self._num_before
        if service.num_failed - num_failed > NEARLY_ALL * max(1, service.num_worked - num_worked):
            return self._is_known()
        if service.has_worked_since(self._failed):
            return True
        if self._expects_calls() or len(streak.new_groups) >= NUM_SCOUTS:
            return False
        # Two outages will hardly both begin with the last calls of one train step.
        again = service.given_up_before(self._caller, trials.version())
        return self._is_known() or (
            again is not None and service.has_worked_since(Span(again, again), needs_lowest=False)
        )

    def _is_known(self) -> bool:
        """Return whether only answers have caused this error so far, and about as many in a row as now."""
        service, key = self._service, error_key(self._failure)
        if self._expects_calls() or service.is_transient(key):
            return False
        return max(1, len(service.streak.episodes.get(key, ()))) <= 2 * service.proven[key]

    def _expects_calls(self) -> bool:
        return self._failure.stage != START and self._trials.num_running(self._caller.source) > 0

    def _is_likely_outage(self) -> bool:
        key = error_key(self._failure)
        num_episodes = len(self._service.streak.episodes.get(key, ()))
        return (
            self._failure.kind in (INFRASTRUCTURE, DECLARED)
            or num_episodes >= _LIKELY_EPISODES
            or (self._service.is_transient(key) and not self._num_rounds)
        )

    async def _until_retry(self, wait: Wait, may_defer: bool) -> Failure | None:
        """Wait for the next retry. If no evidence can be expected, return how the episode ends instead."""
        if self._is_up() or not self._num_retries:
            await asyncio.sleep(self._delay_s if self._num_in_round else 0)
            return None
        due_s = now_s() + self._delay_s
        while not self._is_up():
            if verdict := self._without_evidence(may_defer):
                return verdict
            if now_s() >= due_s:
                break
            await wait.pause(is_likely_outage=self._is_likely_outage(), at_most_s=due_s - now_s())
        return None

    def _without_evidence(self, may_defer: bool) -> Failure | None:
        trials, caller, failure, streak = self._trials, self._caller, self._failure, self._service.streak
        is_silent = streak is self._streak  # No call has worked since the failure.
        waited_s = now_s() - (min(self._first_s, streak.began_s) if is_silent else self._first_s)
        limit_s = trials.outages.limit_of(failure)
        is_scout = bool(streak.scouts) and caller.started > streak.scouts[0]
        is_widespread = len(streak.groups) > 1 or failure.kind == INFRASTRUCTURE
        is_confirmed = len(streak.scouts) >= NUM_SCOUTS and caller.started > streak.scouts[NUM_SCOUTS - 1]
        is_down = is_silent and is_widespread and (is_confirmed or not self._can_resample)
        if is_down and NEARLY_ALL * trials.num_running(caller.source) <= streak.num_episodes:
            trials.outages.require_not_over(failure, streak.began_s)
            return None
        # Dropping the group is the last resort. It brings another prompt, or lets `max_failure_rate` stop the run.
        num_given_up = self._service.num_given_up(trials.version())
        drops = (
            (is_scout and is_silent and not is_widespread)
            or num_given_up > _MAX_GIVEN_UP
            or not self._can_resample
        )
        doubt_s = trials.doubt_s(failure, is_likely_outage=drops or self._is_likely_outage())
        if failure.kind == DECLARED and streak.num_episodes == 1 and self._service.num_worked:
            # It would be dropped on any evidence, and is not worth its whole group.
            drops, doubt_s = True, trials.doubt_s(failure, is_likely_outage=False)
        is_due = waited_s >= doubt_s and not self._expects_calls()
        if may_defer:
            return failure if is_due or waited_s >= limit_s else None
        if is_due and (len(streak.scouts) < NUM_SCOUTS or waited_s >= limit_s):
            return trials.give_up(self._service, failure, drops=drops)
        return None


def reward_level(result: object) -> float | None:
    """Return the reward that a working call gave, or None if it gave none."""
    if not isinstance(result, Report):
        return None
    return result.group_input.completion.own if result.group_input else result.reward
