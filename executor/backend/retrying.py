"""Runs episodes, reports their calls as evidence, and replays an episode that fails.

A retry never reuses the failed episode's state, which may be half changed or closed. It plays the same turns in a
*twin*: a new episode with the same task and seed.
"""

from dataclasses import dataclass, field, replace
from functools import partial

from executor.backend.evidence import Caller, tick
from executor.backend.outages import now_s
from executor.backend.stepping import NextTurn, Result, Stepper, tool_stage
from executor.backend.tool_evidence import Tool, ToolUse
from executor.backend.tool_trials import judge_tool_error
from executor.backend.trials import Trial, Trials, reward_level
from executor.tasks.environments.base import ToolCall
from executor.tasks.environments.failures import UNREPEATABLE, failure_of
from executor.tasks.episodes import Episode, TokenSequence
from executor.tasks.outcomes import REWARD, START, TURN, Cause, Failure, Report
from executor.tasks.tools.result import ToolResult
from libra.core.ids import TrajectoryId


@dataclass(slots=True)
class _Course:
    """What the trials need to know about a running episode.

    Attributes:
        last_began: The tick at which the work after its latest turn began, or 0 before that.
        tool_errors: Its tool calls whose errors the model has seen.
    """

    caller: Caller
    last_began: int = 0
    tool_errors: list[tuple[Tool, ToolUse]] = field(default_factory=list)


class Retrying:
    """Runs one environment's episodes, and examines each failure of unknown cause.

    Args:
        may_defer: Whether an episode that waits for evidence can end, and be examined when its group is complete.
    """

    def __init__(self, stepper: Stepper, trials: Trials, *, may_defer: bool) -> None:
        self._stepper, self._trials, self._open = stepper, trials, stepper.open_episodes
        self._may_defer = may_defer
        self._courses: dict[TrajectoryId, _Course] = {}

    def note_admitted(self, episode: Episode) -> None:
        """Record that an episode's turns can now begin. A prewarmed one may have started long before."""
        episode.admitted = tick()
        caller = Caller.of(episode, episode.admitted)
        self._courses[episode.trajectory_id] = _Course(caller)
        self._trials.set_running(caller, True)

    def note_ended(self, trajectory_id: TrajectoryId) -> None:
        """Record that an episode makes no further calls."""
        if course := self._courses.pop(trajectory_id, None):
            self._trials.set_running(course.caller, False)

    async def launch(self, episode: Episode) -> Failure | None:
        """Start an opened episode, with retries. Return the failure if it still cannot start."""
        caller = Caller.of(episode, tick())
        if not (failure := await self._stepper.launch(episode)):
            self._trials.service(caller, START).note_working(caller.started)
            return None
        await self._open.vacate(episode)
        if failure.cause is not Cause.UNKNOWN:
            return failure
        trial = Trial(self._trials, caller, failure, caller.started)
        self._trials.set_running(caller, False)
        failure = await trial.run(
            partial(self._start_again, episode), partial(self._is_live, episode), may_defer=False
        )
        self._trials.set_running(caller, caller.trajectory_id in self._courses)
        return failure

    async def follow(self, episode: Episode, action: object, *, has_ended: bool) -> NextTurn | Report:
        """Run the tool call or reward that follows an episode's latest turn, and replay the episode if that fails.

        Args:
            has_ended: Whether the controller has been told that no turn follows.
        """
        course, began = self._courses[episode.trajectory_id], tick()
        # An agent calls its own tools between two turns, so only its last two steps show that all of it works.
        turns_began, course.last_began = course.last_began or began, began
        result = await self._follow(episode, action, course)
        if isinstance(result, Failure):
            result = await self._examine(episode, course, result, has_ended)
        elif isinstance(result, Report):
            self._trials.service(course.caller, TURN).note_working(turns_began, reward_level(result))
            self._trials.service(course.caller, REWARD).note_working(began, reward_level(result))
        if isinstance(result, NextTurn):
            return result
        self.note_ended(episode.trajectory_id)
        if all(tool.decide(use) is False for tool, use in course.tool_errors):
            return result
        if not self._may_defer:
            return await self._unless_tool_was_down(episode, course, result)
        return replace(result, retry=partial(self._unless_tool_was_down, episode, course, result))

    async def _follow(self, episode: Episode, action: object, course: _Course) -> Result:
        if not isinstance(action, ToolCall):
            return await self._stepper.follow(episode, action)
        stage = tool_stage(action.name)
        tool = self._trials.tool(course.caller, stage)
        use = tool.begin(course.caller)

        def note(result: ToolResult) -> None:
            if result.error is None:
                tool.note_result(use, result.status)
            else:
                failure = replace(failure_of(result.error, stage), is_shown=True)
                tool.note_error(use, failure, result.status, now_s(), self._trials.version())
                course.tool_errors.append((tool, use))

        try:
            return await self._stepper.follow(episode, action, note)
        finally:
            tool.abandon(use)

    async def _unless_tool_was_down(self, episode: Episode, course: _Course, report: Report) -> Report:
        """Return an episode's report, or a failure if the model saw a tool's outage."""
        for tool, use in course.tool_errors:
            if tool.decide(use) is False:
                continue
            if failure := await judge_tool_error(self._trials, tool, use, partial(self._is_live, episode)):
                return replace(report, failure=failure, group_input=None, retry=None)
        return await report.retry() if report.retry else report

    async def _examine(
        self, episode: Episode, course: _Course, failure: Failure, has_ended: bool
    ) -> NextTurn | Report:
        report, caller = self._stepper.report(episode), course.caller
        if failure.cause is not Cause.UNKNOWN:
            return replace(report, failure=failure)
        trial = Trial(self._trials, caller, failure, course.last_began)
        self._trials.set_running(caller, False)
        await self._open.vacate(episode)
        retry = partial(self._play_again, episode, has_ended)
        result = await trial.run(retry, partial(self._is_live, episode), may_defer=self._may_defer)
        if not isinstance(result, Failure):
            self._trials.set_running(caller, caller.trajectory_id in self._courses)
            return result
        report = replace(report, failure=result)
        if result.cause is not Cause.UNKNOWN:
            return report
        return replace(report, retry=partial(self._examine_later, replace(episode, report=report), trial))

    async def _examine_later(self, episode: Episode, trial: Trial) -> Report:
        """Continue the trial of an episode that has ended meanwhile."""
        assert episode.report is not None
        retry = partial(self._play_again, episode, True)
        try:
            result = await trial.run(retry, partial(self._is_live, episode), may_defer=False)
        finally:
            self._open.close(episode)
        assert not isinstance(result, NextTurn)
        return replace(episode.report, failure=result) if isinstance(result, Failure) else result

    def _is_live(self, episode: Episode) -> bool:
        return episode.trajectory_id in self._stepper.store

    async def _start_again(self, episode: Episode) -> Failure | None:
        twin = _twin_of(episode)
        try:
            self._stepper.open(twin)
            if failure := await self._stepper.launch(twin):
                return failure
            self._open.hand_over(twin, episode)
        finally:
            await self._open.vacate(twin)
        for name in ("state", "sequence", "turn_start", "settings", "num_agent_retries"):
            setattr(episode, name, getattr(twin, name))
        return None

    async def _play_again(self, episode: Episode, has_ended: bool) -> Result:
        twin = _twin_of(episode)
        try:
            result, is_same = await self._stepper.replay(episode, twin)
            if isinstance(result, Failure):
                return result
            if not is_same or (has_ended and isinstance(result, NextTurn)):
                return UNREPEATABLE
            self._open.hand_over(twin, episode)
            episode.state, episode.tool_results = twin.state, twin.tool_results
            return result
        finally:
            await self._open.vacate(twin)


def _twin_of(episode: Episode) -> Episode:
    return replace(episode, state=None, sequence=TokenSequence(), turns=[], turn_start=0, tool_results=[])
