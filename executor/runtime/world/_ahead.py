"""The environment port of a run with `start_ahead`: starts episodes early, and never has too many of them open.

The controller counts an environment as gone once its episode has ended. Closing it takes time, so a new one also
waits for a slot here.
"""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from executor.runtime.world.environment import RealEnvironment
from executor.tasks.environments._lifetime import OpenEpisodes
from executor.tasks.episodes import Episode, EpisodeStore
from libra.core import events as ev
from libra.core.actions import DropTrajectory, PrepareEnvironment, StartTrajectory
from libra.core.ids import ActionId, FailureKind, TrajectoryId
from libra.core.ports import Emit


class AheadPort:
    """An `EnvironmentPort` around `port`, which plays the episodes. Sets `port.defers_resets`."""

    def __init__(
        self,
        port: RealEnvironment,
        store: EpisodeStore,
        open_episodes: OpenEpisodes,
        emit: Emit,
        spawn: Callable[[Coroutine[Any, Any, None], str], "asyncio.Task[None]"],
        max_live: int,
    ) -> None:
        port.defers_resets = True
        self._port, self._store, self._open_episodes = port, store, open_episodes
        self._emit, self._spawn = emit, spawn
        self._slots = asyncio.Semaphore(max_live)
        self._prepared: dict[TrajectoryId, asyncio.Task[None]] = {}

    def prepare(self, action_id: ActionId, action: PrepareEnvironment) -> None:
        """See `EnvironmentPort`."""
        work = self._prepare(action_id, action.trajectory_id)
        self._prepared[action.trajectory_id] = self._spawn(work, f"start of {action.trajectory_id}")

    def start(self, action_id: ActionId, action: StartTrajectory) -> None:
        """See `EnvironmentPort`."""
        work = self._start(action_id, action.trajectory_id, self._prepared.pop(action.trajectory_id, None))
        self._spawn(work, f"start of {action.trajectory_id}")

    def drop(self, action: DropTrajectory) -> None:
        """See `EnvironmentPort`."""
        self._prepared.pop(action.trajectory_id, None)
        self._port.drop(action)

    async def _prepare(self, action_id: ActionId, trajectory_id: TrajectoryId) -> None:
        await self._bring_up(trajectory_id)
        if (episode := self._live(trajectory_id)) and episode.error:
            self._emit(ev.ActionFailed(action_id, FailureKind.ENGINE_ERROR, episode.error))
        else:
            self._emit(ev.EnvironmentPrepared(action_id, trajectory_id, episode.waited_s if episode else 0.0))

    async def _start(
        self, action_id: ActionId, trajectory_id: TrajectoryId, prepared: "asyncio.Task[None] | None"
    ) -> None:
        await (prepared or self._bring_up(trajectory_id))
        if (episode := self._live(trajectory_id)) and episode.error:
            self._emit(ev.ActionFailed(action_id, FailureKind.ENGINE_ERROR, episode.error))
        else:
            prompt_tokens = len(episode.tokens) if episode and episode.has_late_prompt else 0
            waited_s = episode.waited_s if episode and prepared is None else 0.0
            self._emit(ev.TrajectoryStarted(action_id, trajectory_id, prompt_tokens, waited_s))

    async def _bring_up(self, trajectory_id: TrajectoryId) -> None:
        await self._slots.acquire()
        if (episode := self._live(trajectory_id)) is None:
            self._slots.release()
            return
        self._open_episodes.when_closed(episode, self._slots.release)
        await self._port.bring_up(episode)

    def _live(self, trajectory_id: TrajectoryId) -> Episode | None:
        if trajectory_id not in self._store:
            return None
        return self._store[trajectory_id]
