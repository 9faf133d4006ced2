"""Starts episodes when the controller admits or prewarms them, and reports each start as an event."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, NamedTuple

from executor.tasks.episodes import Episode, EpisodeStore
from libra.core import events as ev
from libra.core.ids import ActionId, FailureKind, TrajectoryId
from libra.core.ports import Emit


class Started(NamedTuple):
    """What became known while an episode started.

    Attributes:
        prompt_tokens: The length of its first prompt, or 0 if the controller already knows it.
        waited_s: The time queued for slots.
    """

    prompt_tokens: int = 0
    waited_s: float = 0.0


class EpisodeStarts:
    """Starts each episode's environment once: on admission, or earlier if prewarmed (`start_ahead`)."""

    def __init__(
        self,
        bring_up: Callable[[Episode], Awaitable[Started]],
        store: EpisodeStore,
        emit: Emit,
        spawn: Callable[[Coroutine[Any, Any, None], str], "asyncio.Task[None]"],
    ) -> None:
        self._bring_up, self._store, self._emit, self._spawn = bring_up, store, emit, spawn
        self._prepared: dict[TrajectoryId, asyncio.Task[None]] = {}
        self._started: dict[TrajectoryId, Started] = {}

    def prepare(self, action_id: ActionId, trajectory_id: TrajectoryId) -> None:
        """Prewarm the environment of a trajectory that has not been admitted yet."""
        work = self._prepare(action_id, trajectory_id)
        self._prepared[trajectory_id] = self._spawn(work, f"start of {trajectory_id}")

    def start(self, action_id: ActionId, trajectory_id: TrajectoryId) -> None:
        """Start an admitted trajectory's environment, or wait for its prewarming to finish."""
        work = self._start(action_id, trajectory_id, self._prepared.pop(trajectory_id, None))
        self._spawn(work, f"start of {trajectory_id}")

    def forget(self, trajectory_id: TrajectoryId) -> None:
        """Stop tracking a dropped trajectory. If its environment is starting, the start is still reported."""
        self._prepared.pop(trajectory_id, None)
        self._started.pop(trajectory_id, None)

    async def _prepare(self, action_id: ActionId, trajectory_id: TrajectoryId) -> None:
        episode = self._get_episode(trajectory_id)
        started = await self._bring_up(episode) if episode else Started()
        if trajectory_id in self._store:
            self._started[trajectory_id] = started._replace(waited_s=0.0)
        self._report(ev.EnvironmentPrepared(action_id, trajectory_id, started.waited_s))

    async def _start(
        self, action_id: ActionId, trajectory_id: TrajectoryId, prepared: "asyncio.Task[None] | None"
    ) -> None:
        episode, started = self._get_episode(trajectory_id), Started()
        if episode and prepared:
            await prepared
            started = self._started.pop(trajectory_id, started)
        elif episode:
            started = await self._bring_up(episode)
        self._report(ev.TrajectoryStarted(action_id, trajectory_id, *started))

    def _report(self, event: ev.EnvironmentPrepared | ev.TrajectoryStarted) -> None:
        """Emit `event`, or `ActionFailed` if startup failed and the trajectory has not been dropped."""
        if (episode := self._get_episode(event.trajectory_id)) and episode.error:
            self._emit(ev.ActionFailed(event.closes, FailureKind.ENGINE_ERROR, episode.error))
        else:
            self._emit(event)

    def _get_episode(self, trajectory_id: TrajectoryId) -> Episode | None:
        if trajectory_id not in self._store:
            return None
        return self._store[trajectory_id]
