"""The environment adapter for external agents, which reports their turns to the controller."""

from executor.engines._http.wire import GenerateResult
from executor.engines.turns import TurnOutcome
from executor.runtime.world.environment import RealEnvironment
from executor.tasks._agents.conversation import Conversation
from executor.tasks._agents.environment import Agent
from executor.tasks._rewards.groups import GroupEnd, Reward
from executor.tasks._rewards.weighted_rewards import rewards_of
from executor.tasks.environments._lifetime import fault_of
from executor.tasks.environments.base import End, Environment
from executor.tasks.episodes import Episode
from libra.core import events as ev
from libra.core.ids import NextStep, ToolStatus, TrajectoryId


class AgentPort(RealEnvironment):
    """The environment adapter for runs in which the user's external agent drives each episode."""

    def open(self, episode: Episode) -> None:
        """Do nothing, because an agent's first prompt is unknown until `launch` starts the agent.

        Until then, the episode has no agent process.
        """

    async def launch(self, episode: Episode) -> None:
        """Start the episode's agent and wait for its first model call."""
        agent, store = self._environment, self._store
        assert isinstance(agent, Agent)
        state = episode.state = Conversation(agent, self._tokens, store.max_model_len, store.temperature)
        state.session = await agent.start(episode.task, state.prepare, state.count)
        self._open_episodes.add(episode, state.session)
        # The trajectory may have been dropped while the agent was being imported.
        if episode.trajectory_id in store:
            state.begin_turn(episode, call := await state.session.first_call())
            state.first_messages = call.request.body["messages"]

    def _end_turn(self, episode: Episode, result: GenerateResult) -> TurnOutcome:
        text = self._store_turn(episode, result)
        name = episode.state.end_turn(episode, text, result.call, result.cached_tokens)
        self._outcomes[episode.trajectory_id] = name
        return TurnOutcome(NextStep.UNKNOWN, name)

    async def respond(self, trajectory_id: TrajectoryId, turn: int) -> None:
        """Send the model's response to the agent, then wait for its next call or its reward."""
        episode, called = self._store[trajectory_id], self._outcomes.pop(trajectory_id)
        state: Conversation = episode.state
        try:
            if (following := await state.next_turn(episode)) is not None:
                episode.turn, size = turn + 1, len(episode.tokens)
                name, is_ok, wait_s, shared = following
                status = ToolStatus.SUCCESS if is_ok else ToolStatus.FAILURE
                self._emit(
                    ev.ToolReturned(trajectory_id, turn, called or name, status, size - shared, wait_s, size)
                )
                return
            end = self._end_of(episode, state)
        except BaseException as error:
            episode.error, end = fault_of(error), End()
            state.finish(episode, error)
        else:
            state.finish(episode, None)
        await self._end(trajectory_id, end)
        episode.state = None  # Free the messages while the episode waits for its train step.

    def _end_of(self, episode: Episode, state: Conversation) -> End:
        """Return the episode ending from which an exited agent's reward is computed.

        Raises:
            EnvironmentFailed: If the agent failed, or omitted a required reward.
        """
        if (rewards := rewards_of(self._environment)) is None:
            return End(state.session.reward())
        own = None
        if (value := state.session.returned()) is not None:
            reward = Reward(value)
            reward.parts, own = {"agent": value}, End(reward)
        last, prompt = state.session.last_delivered or state.call, state.first_messages
        chat = [*last.request.body["messages"], last.prepared.response["choices"][-1]["message"]]
        added = chat[len(prompt) :] if chat[: len(prompt)] == prompt else chat
        return GroupEnd(score_group=rewards.score_group, task=episode.task, own=own, chat=(prompt, added))


def port_type(environment: Environment) -> type[RealEnvironment]:
    """Return the adapter class that runs this environment's episodes."""
    return AgentPort if isinstance(environment, Agent) else RealEnvironment
