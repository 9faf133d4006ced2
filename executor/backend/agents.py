"""The `Stepper` classes for external agents and workload playback, whose turns may start new training sequences."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from executor.backend.stepping import NextTurn, Result, Stepper
from executor.engines.turns import TurnOutcome
from executor.tasks.agents.conversation import Conversation
from executor.tasks.agents.environment import Agent
from executor.tasks.agents.session import Call
from executor.tasks.environments.base import End, Environment
from executor.tasks.environments.failures import UNREPEATABLE, failure_of
from executor.tasks.environments.playback import Playback, PlayedEpisode
from executor.tasks.episodes import Episode, TokenSequence
from executor.tasks.outcomes import START, TURN, Failure, Report
from executor.tasks.rewards.groups import GroupEnd, Reward
from executor.tasks.rewards.weighted_rewards import rewards_of
from executor.tasks.tools.result import ToolResult
from libra.core.ids import NextStep, ToolStatus


class AgentStepper(Stepper):
    """The driver's adapter (`Stepper`) for episodes that the user's external agent program drives."""

    def open(self, episode: Episode) -> None:
        """Do nothing, because an agent's first prompt is unknown until `launch` starts the agent."""

    async def launch(self, episode: Episode) -> Failure | None:
        """Start the episode's agent and wait for its first model call."""
        agent, store = self.environment, self.store
        assert isinstance(agent, Agent)
        state = Conversation(agent, self.tokens, store.max_model_len, store.temperature)
        if isinstance(call := await self._start(episode, state), Failure):
            return call
        state.begin_turn(episode, call)
        state.first_messages, episode.num_agent_retries = call.request.body["messages"], 0
        return None

    def step(self, episode: Episode, cached_tokens: int) -> tuple[TurnOutcome, Any]:
        """Build the response to the agent's pending model call from the turn that was just generated."""
        name = episode.state.end_turn(episode, cached_tokens)
        return TurnOutcome(NextStep.UNKNOWN, name), name

    async def follow(
        self, episode: Episode, action: Any, on_result: Callable[[ToolResult], None] = lambda result: None
    ) -> Result:
        """Send the model's response to the agent, then wait for its next call or its reward."""
        state: Conversation = episode.state
        try:
            following = await state.next_call()
        except BaseException as error:
            return self._failed(episode, error)
        if following is None:
            return await self._finish(episode)
        name, is_ok, wait_s = state.between_turns(following)
        return NextTurn(
            action or name, ToolStatus.SUCCESS if is_ok else ToolStatus.FAILURE, following, wait_s
        )

    def begin_turn(self, episode: Episode, prompt: Any) -> int:
        """Start the turn that answers the agent's model call `prompt`, and return the number of new prompt tokens."""
        shared = episode.state.begin_turn(episode, prompt)
        return len(episode.tokens) - shared

    async def replay(self, episode: Episode, twin: Episode) -> tuple[Result, bool]:
        """Rerun the agent in the new episode `twin`, answering its model calls with the responses from `episode`."""
        before: Conversation = episode.state
        state = before.again()
        twin.sequence, twin.turns = episode.sequence, episode.turns
        if isinstance(call := await self._start(twin, state), Failure):
            return call, True
        is_same = call.request.body["messages"] == before.first_messages
        remaining = list(before.session.delivered)
        try:
            while call is not None and remaining:
                state.repeat(call, remaining)
                call = await state.session.next_call()
        except BaseException as error:
            return self._failed(twin, error), is_same
        if call is not None:
            return NextTurn("", ToolStatus.SUCCESS, call, 0.0), is_same
        result = await self._finish(twin)
        return UNREPEATABLE if remaining and isinstance(result, Report) else result, is_same

    def report(self, episode: Episode, reason: str = "") -> Report:
        """Return why the agent stopped and which limits it hit, as a `Report` without a reward."""
        state: Conversation = episode.state
        session = state.session
        return Report(reason=session.ending, full=session.open_limit, cut_off_by=state.cut_off_by(episode))

    def failure(self, episode: Episode, error: BaseException, stage: str) -> Failure:
        """Convert an exception from the agent or its reward to a `Failure`, with any limit that the model had hit."""
        state: Conversation = episode.state
        # Before the agent has received a response, the model cannot have caused anything.
        failure = failure_of(error, stage if state.session.delivered else START)
        return state.with_limit(episode, failure, getattr(error, "unparsed", ""))

    async def _start(self, episode: Episode, state: Conversation) -> Call | Failure:
        assert isinstance(self.environment, Agent)
        episode.state = state
        try:
            state.session = await self.environment.start(episode.task, state.prepare, state.count)
            self.open_episodes.add(episode, state.session)
            return await state.session.first_call()
        except BaseException as error:
            return failure_of(error, START)

    def _failed(self, episode: Episode, error: BaseException) -> Failure:
        failure = self.failure(episode, error, TURN)
        episode.state.finish(episode, failure.limit)
        return replace(
            failure, ending=failure.ending or ("" if failure.limit else episode.state.session.ending)
        )

    async def _finish(self, episode: Episode) -> Report | Failure:
        """Compute the reward of an agent that has exited."""
        state: Conversation = episode.state
        try:
            end = self._end_of(episode, state)
        except BaseException as error:
            return self._failed(episode, error)
        state.finish(episode, state.session.open_limit)
        return await self.score(episode, end)

    def _end_of(self, episode: Episode, state: Conversation) -> End:
        """Return the episode ending from which an exited agent's reward is computed.

        Raises:
            EnvironmentFailed: If the agent failed, or omitted a required reward.
        """
        if (rewards := rewards_of(self.environment)) is None:
            return End(state.session.reward())
        own = None
        if (value := state.session.returned()) is not None:
            reward = Reward(value)
            reward.parts, own = {"agent": value}, End(reward)
        last, prompt = state.session.last_delivered or state.call, state.first_messages
        chat = [*last.request.body["messages"], last.prepared.response["choices"][-1]["message"]]
        added = chat[len(prompt) :] if chat[: len(prompt)] == prompt else chat
        return GroupEnd(score_group=rewards.score_group, task=episode.task, own=own, chat=(prompt, added))


def stepper_type(environment: Environment) -> type[Stepper]:
    """Return the `Stepper` class that drives this environment: for playback, an external agent, or the default."""
    if isinstance(environment, Playback):
        return PlaybackStepper
    return AgentStepper if isinstance(environment, Agent) else Stepper


class PlaybackStepper(Stepper):
    """The `Stepper` that replays a simulated workload, which sets each prompt's length and reused prefix."""

    def next_prompt(self, episode: Episode, result: ToolResult) -> list[int]:
        """Return the next turn's new prompt tokens, which are random and as many as the workload specifies."""
        return list(episode.state.observe(result).token_ids)

    def begin_turn(self, episode: Episode, prompt: Any) -> int:
        """Start the next turn by extending an earlier turn's token sequence, or a copy of its prefix."""
        state: PlayedEpisode = episode.state
        turn, kept_tokens, is_whole = state.kept
        episode.sequence = episode.turns[turn].sequence
        if not is_whole:
            kept, episode.sequence = episode.tokens[:kept_tokens], TokenSequence()
            episode.extend_prompt(kept)
        return super().begin_turn(episode, prompt)
