"""Runs held-out episodes directly on an engine, with the same code for turns and episodes as training."""

import asyncio
import uuid
from collections.abc import Callable, Sequence
from dataclasses import replace

from executor.backend.environment import RealEnvironment
from executor.backend.outages import Outages
from executor.backend.referee import Referee, lowest_reward_of
from executor.engines.attempts import Attempts
from executor.engines.generating import Interrupted, TurnRunner, kept_part
from executor.engines.http.client import EngineClient
from executor.monitoring.held_out import HeldOut
from executor.storage.checkpoints import Progress
from executor.tasks.environments.lifetime import OpenEpisodes
from executor.tasks.environments.mixed import parts_of, source_at
from executor.tasks.episodes import Episode, EpisodeStore
from executor.tasks.prompts.chat import ChatTokens
from executor.tasks.rewards.groups import Schedule
from libra.config.executor.block import ExecutorConfig
from libra.core.actions import SubmitTurn
from libra.core.error_parts import Key
from libra.core.errors import UserError
from libra.core.ids import NO_ACTION, NO_REPLICA, FailureKind, GroupId, TrajectoryId
from libra.core.streams import stream


class EpisodePlayer:
    """A runner of evaluation episodes.

    Episode `i` has the same task and seeds in every evaluation, and shares no seeds with training.
    """

    schedule = Schedule()
    has_own_streams = True
    """Whether evaluation has random streams separate from training's."""

    def __init__(
        self,
        held_out: HeldOut,
        tokens: ChatTokens,
        config: ExecutorConfig,
        max_model_len: int,
        open_episodes: OpenEpisodes | None = None,
        outages: Outages | None = None,
    ) -> None:
        self.lowest_reward: Callable[[], float] = float
        """Returns the lowest reward known from outside the evaluation, and at most 0."""
        self._referee = Referee(outages or Outages(config.outage_limit_s), config.limit_reward, {})
        self._runner = TurnRunner(config.engines)
        self._open_episodes = open_episodes
        self._slots: asyncio.Semaphore | None = None
        self._held_out = held_out
        self._tokens = tokens
        self._config = config
        self._max_model_len = max_model_len
        sampling = config.evaluation.sampling(config.sampling)
        self._sampling = replace(sampling, seeded=True)  # Seeded, so that evaluations are comparable.
        self.num_episodes = len(held_out.tasks) * config.evaluation.n_samples

    def limit(self, max_open: int) -> None:
        """Allow at most `max_open` concurrent episodes, counting those still being cleaned up."""
        self._slots = asyncio.Semaphore(max_open)

    async def play(self, index: int, client: EngineClient, attempts: Attempts | None = None) -> Episode:
        """Run one evaluation episode. Its outcome may await `settle`, and it has none if its prompt is too long.

        Args:
            attempts: The replica's request runner, which decides whether a failure is the engine's fault.
        """
        attempts = attempts or Attempts(client, self._config.engines, client.health)
        episode, port = self._new(index)
        try:
            port.open(episode)
            await port.bring_up(episode)
            await self._play(episode, port, client, attempts)
        finally:
            port.close_episode(episode)
            episode.state = None
        return episode

    async def _play(
        self, episode: Episode, port: RealEnvironment, client: EngineClient, attempts: Attempts
    ) -> None:
        trajectory_id = episode.trajectory_id
        while episode.report is None and len(episode.tokens) < self._max_model_len:
            action = SubmitTurn(trajectory_id, episode.turn, NO_REPLICA, len(episode.tokens), 0, "evaluation")
            prompt = port.prompt_of(trajectory_id)
            turn = self._runner.open(port, client, NO_ACTION, action, prompt, f"eval-{uuid.uuid4().hex}")
            result = await self._runner.generate(port, client, attempts, turn, is_last_try=lambda: True)
            if not isinstance(result, Interrupted):
                port.on_turn_end(trajectory_id, episode.turn, result)
                await port.respond(trajectory_id, episode.turn)
            elif result.kind is FailureKind.ABORTED:
                port.on_turn_failed(trajectory_id, episode.turn, kept_part(turn))
            else:
                port.fail(episode, result.message)

    async def settle(self, episodes: Sequence[Episode], version: int) -> None:
        """Decide the outcomes that had to wait for the other episodes. If cancelled, this changes none."""
        groups: dict[int, list[Episode]] = {}
        for episode in sorted(episodes, key=lambda each: each.trajectory_id):
            if episode.report and not episode.outcome:
                groups.setdefault(episode.group_id, []).append(episode)
        state = self.schedule.state_at(version)
        async with asyncio.TaskGroup() as scoring:
            tasks = [
                scoring.create_task(self._referee.final_reports(each, state)) for each in groups.values()
            ]
        waiting = [episode for group in groups.values() for episode in group]
        reports = [report for task in tasks for report in task.result()]
        self._referee.settle_group(waiting, reports, min(self.lowest_reward(), lowest_reward_of(episodes)))

    def check_prompts(self) -> None:
        """Raise UserError if every evaluation prompt fills the context window.

        Such a prompt leaves no room for an answer.
        """
        if all(map(self._is_too_long, range(self.num_episodes))):
            raise UserError(
                f"no prompt of {self._held_out.source} fits into {self._max_model_len} tokens",
                key="executor.evaluation",
                fix=("raise ", Key("heterogeneous_rollout.max_model_len")),
            )

    def _is_too_long(self, index: int) -> bool:
        """Return whether the episode's prompt fills the context window.

        A prompt from an async `reset` is not known yet, so it counts as fitting.
        """
        episode, port = self._new(index)
        port.open(episode)
        port.close_episode(episode)
        return len(episode.tokens) >= self._max_model_len

    def _new(self, index: int) -> tuple[Episode, RealEnvironment]:
        """Create an episode and its environment adapter, isolated from the controller and trainer.

        The episode has its own store, and its events are discarded.
        """
        seed = self._config.evaluation.seed
        if self.has_own_streams:
            seed = int(stream(seed, "evaluation").integers(2**63))
        store = EpisodeStore(
            self._sampling,
            max_model_len=self._max_model_len,
            seed=seed,
            stop_token_ids=self._tokens.stop_token_ids,
        )
        task, sample = divmod(index, self._config.evaluation.n_samples)
        source = source_at(self._held_out.environment, task)
        port = RealEnvironment(
            parts_of(self._held_out.environment)[source],
            self._tokens,
            store,
            Progress(),
            lambda event: None,
            lambda work, name: asyncio.create_task(work, name=name),
            seed=seed,
            tool_timeout_s=self._config.tool_timeout_s,
            score_timeout_s=self._config.score_timeout_s,
            open_episodes=self._open_episodes,
            step_timeout_s=self._config.step_timeout_s,
            referee=self._referee,
            schedule=None,
            slots=self._slots,
        )
        port.stepper.shares_problems = self.has_own_streams
        episode = Episode(
            TrajectoryId(index), GroupId(task), sample, self._held_out.tasks[task], source=source
        )
        store.add(episode)
        return episode, port
