"""Replays episodes for `Trials`, and lets an episode go on in a replay that works."""

from dataclasses import replace
from functools import partial

from executor.backend.stepping import NextTurn, Result, Stepper, tool_stage
from executor.backend.trials import Trials
from executor.tasks.environments.data_source import source_of
from executor.tasks.environments.failures import UNREPEATABLE
from executor.tasks.episodes import Episode, TokenSequence
from executor.tasks.outcomes import START, TURN, Cause, Failure, Report


class Retrying:
    """Runs the steps of episodes so that only a failure that recurs, outside an outage, comes back.

    A retry never reuses the failed episode's state, which may be half changed or closed. It plays the same turns
    in a *twin*: a new episode with the same task and seed.
    """

    def __init__(self, stepper: Stepper, trials: Trials) -> None:
        self._stepper, self._trials, self._open = stepper, trials, stepper.open_episodes

    async def launch(self, episode: Episode) -> Failure | None:
        """Start an opened episode."""
        source = source_of(episode)
        if failure := await self._stepper.launch(episode):
            await self._open.vacate(episode)
            return await self._trials.examine(failure, source, partial(self._start_again, episode))
        self._trials.note_success(source, (START,), 0.0, partial(self._try_start, _twin_of(episode)))
        return None

    async def follow(self, episode: Episode, action: object, *, has_ended: bool) -> NextTurn | Report:
        """Run what follows an episode's last turn, as `Stepper.follow` does.

        Args:
            has_ended: Whether the controller has been told that no turn follows.
        """
        result = await self._stepper.follow(episode, action)
        if isinstance(result, Failure):
            result = await self._examine(episode, result, has_ended)
        if isinstance(result, Report) and result.failure is None:
            own = result.group_input.completion.own or 0.0 if result.group_input else result.reward
            replay = partial(self._try_turns, replace(episode, report=result))
            stages = TURN, *map(tool_stage, episode.tools)
            self._trials.note_success(source_of(episode), stages, own, replay)
        return result

    async def _examine(self, episode: Episode, failure: Failure, has_ended: bool) -> NextTurn | Report:
        report = self._stepper.report(episode)
        if failure.cause is Cause.UNKNOWN:
            await self._open.vacate(episode)
        retry = partial(self._play_again, episode, has_ended)
        result = await self._trials.examine(failure, source_of(episode), retry)
        if not isinstance(result, Failure):
            return result
        report = replace(report, failure=result)
        if result.cause is not Cause.UNKNOWN:
            return report
        return replace(report, retry=partial(self._examine_later, replace(episode, report=report), report))

    async def _examine_later(self, episode: Episode, report: Report) -> Report:
        """Examine an ended episode's failure again, if another answer has worked since."""
        assert report.failure is not None
        if not self._trials.has_controls(source_of(episode), report.failure.stage):
            return report
        try:
            result = await self._examine(episode, report.failure, has_ended=True)
        finally:
            self._open.close(episode)
        assert isinstance(result, Report)
        return result

    async def _start_again(self, episode: Episode) -> Failure | None:
        if episode.trajectory_id not in self._stepper.store:
            return None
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
            episode.state = twin.state
            return result
        finally:
            await self._open.vacate(twin)

    async def _try_start(self, episode: Episode) -> Failure | None:
        twin = _twin_of(episode)
        try:
            self._stepper.open(twin)
            return await self._stepper.launch(twin)
        finally:
            await self._open.vacate(twin)

    async def _try_turns(self, episode: Episode) -> Result:
        twin = _twin_of(episode)
        try:
            return (await self._stepper.replay(episode, twin))[0]
        finally:
            await self._open.vacate(twin)


def _twin_of(episode: Episode) -> Episode:
    return replace(episode, state=None, sequence=TokenSequence(), turns=[], turn_start=0)
