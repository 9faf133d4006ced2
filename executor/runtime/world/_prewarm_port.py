"""The legacy sandbox prewarming (`start_ahead`) adapter, kept for compatibility.

Libra itself passes `slots` to `RealEnvironment` instead.
"""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from executor.runtime.world._starts import EpisodeStarts
from executor.runtime.world.environment import RealEnvironment
from executor.tasks.environments._lifetime import OpenEpisodes
from executor.tasks.episodes import Episode, EpisodeStore
from libra.core.actions import DropTrajectory, PrepareEnvironment, StartTrajectory
from libra.core.ids import ActionId
from libra.core.ports import Emit


class AheadPort:
    """An `EnvironmentPort` wrapper that keeps at most `max_live` episodes open at once."""

    def __init__(
        self,
        port: RealEnvironment,
        store: EpisodeStore,
        open_episodes: OpenEpisodes,
        emit: Emit,
        spawn: Callable[[Coroutine[Any, Any, None], str], "asyncio.Task[None]"],
        max_live: int,
    ) -> None:
        self._port, self._open_episodes = port, open_episodes
        self._slots = asyncio.Semaphore(max_live)
        self._starts = EpisodeStarts(self._bring_up, store, emit, spawn)

    def prepare(self, action_id: ActionId, action: PrepareEnvironment) -> None:
        """Prewarm the environment of a trajectory that has not been admitted yet."""
        self._starts.prepare(action_id, action.trajectory_id)

    def start(self, action_id: ActionId, action: StartTrajectory) -> None:
        """Start an admitted trajectory's environment, or wait for its prewarming to finish."""
        self._starts.start(action_id, action.trajectory_id)

    def drop(self, action: DropTrajectory) -> None:
        """Close the episode of a dropped trajectory."""
        self._starts.forget(action.trajectory_id)
        self._port.drop(action)

    async def _bring_up(self, episode: Episode) -> None:
        await self._slots.acquire()
        self._open_episodes.when_closed(episode, self._slots.release)
        await self._port.bring_up(episode)
