"""The real backend's adapter between the controller, the engines and the RL environment."""

import asyncio
import math
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final, NamedTuple

from executor.backend.agents import AgentStepper, stepper_type
from executor.backend.outages import Outages
from executor.backend.referee import CompleteGroups, Referee
from executor.backend.retrying import Retrying
from executor.backend.stepping import NextTurn
from executor.backend.trials import Trials
from executor.engines.http.features import ParseRequest
from executor.engines.http.wire import GenerateResult
from executor.engines.turns import TurnOutcome
from executor.storage.checkpoints import Progress
from executor.tasks.environments.base import Environment
from executor.tasks.environments.failures import cutting_limit
from executor.tasks.environments.lifetime import OpenEpisodes
from executor.tasks.environments.playback import PlayedEpisode
from executor.tasks.episodes import Episode, EpisodeStore, Turn, TurnPrompt, TurnSettings, TurnTokens
from executor.tasks.outcomes import Cause, Failure, Report
from executor.tasks.prompts.actions import ActionReader, is_punctuation, tokens_up_to
from executor.tasks.prompts.chat import ChatTokens
from executor.tasks.prompts.read_back import opens_thought
from executor.tasks.prompts.written_calls import has_malformed_call, without_open_thought
from executor.tasks.rewards.groups import Schedule
from executor.tasks.tools.queueing import SlotWaits, waiting_for_slot
from libra.config.executor.overlong import OverlongConfig, has_masked_placeholder, is_side_call
from libra.core import events as ev
from libra.core.actions import DropTrajectory, PrepareEnvironment, StartTrajectory
from libra.core.ids import REQUEUE_ID_STEP, ActionId, DropReason, FailureKind, NextStep, TrajectoryId
from libra.core.ports import Emit

_ANY_SCHEDULE: Final = Schedule()


class Started(NamedTuple):
    """The result of starting an episode's environment.

    Attributes:
        prompt_tokens: The length of the first prompt, or 0 if the controller already knows it.
        waited_s: The time spent queued behind concurrency limits.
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
            kind = FailureKind.ABORTED if episode.is_undecided else FailureKind.ENGINE_ERROR
            self._emit(ev.ActionFailed(event.closes, kind, episode.error))
        else:
            self._emit(event)

    def _get_episode(self, trajectory_id: TrajectoryId) -> Episode | None:
        if trajectory_id not in self._store:
            return None
        return self._store[trajectory_id]


class RealEnvironment:
    """Runs episodes in an RL environment: startup, token bookkeeping, tool calls and rewards.

    Implements `EnvironmentPort` and `TurnStore`, with these guarantees:

    - A dropped trajectory emits no further events, even from a tool call. Only a pending startup is reported.
    - Tool calls end within their timeout.
    - An episode with no context left ends, instead of having its next turn rejected.
    - Exceptions and bad return values from the environment end only that episode, and only if they recur.
    - Every opened episode is closed once.

    Args:
        tool_timeout_s, score_timeout_s: Apply regardless of the environment's own timeouts.
        open_episodes: Shared with the code that closes leftover episodes at shutdown.
        step_timeout_s: The timeout for each synchronous call to the environment.
        slots: The concurrency limit on episodes that are starting, open or closing, or None for no limit.
        schedule: The group size and step counts for reward functions. If None, the caller scores complete groups.
        overlong: Determines which episodes are masked in training.
    """

    def __init__(
        self,
        environment: Environment,
        tokens: ChatTokens,
        store: EpisodeStore,
        progress: Progress,
        emit: Emit,
        spawn: Callable[[Coroutine[Any, Any, None], str], "asyncio.Task[None]"],
        *,
        seed: int,
        tool_timeout_s: float,
        score_timeout_s: float = math.inf,
        open_episodes: OpenEpisodes | None = None,
        step_timeout_s: float = math.inf,
        slots: asyncio.Semaphore | None = None,
        referee: Referee | None = None,
        schedule: Schedule | None = _ANY_SCHEDULE,
        overlong: OverlongConfig | None = None,
    ) -> None:
        self._environment, self._tokens, self._store = environment, tokens, store
        self._progress, self._emit, self._spawn, self._slots = progress, emit, spawn, slots
        self._open_episodes = open_episodes or OpenEpisodes()
        self._overlong = overlong or OverlongConfig()
        self._referee = referee or Referee(Trials(Outages(0.0)), None, progress.lowest_rewards)
        self._groups = schedule and CompleteGroups(
            self._referee, store, progress, emit, spawn, schedule, self._overlong
        )
        self.stepper = stepper_type(environment)(
            environment,
            tokens,
            store,
            self._open_episodes,
            seed,
            tool_timeout_s,
            score_timeout_s,
            step_timeout_s,
        )
        self._retrying = Retrying(self.stepper, self._referee.trials, may_defer=schedule is not None)
        self._starts = EpisodeStarts(self.bring_up, store, emit, spawn)
        rules = environment.turn_rules
        self._sampling = store.sampling.bounded(rules.max_tokens, rules.stop)
        self._has_short_turns = (
            is_side_call(rules.max_tokens, [0]) and rules.max_tokens <= self._sampling.max_new_tokens
        )
        allowed = rules.allowed_characters
        self._settings = TurnSettings(tokens.allowed_token_ids(allowed) if allowed else None)
        self._actions: dict[TrajectoryId, tuple[TurnOutcome, Any]] = {}
        self._tasks: dict[TrajectoryId, asyncio.Task[None]] = {}
        self._coming_up: set[TrajectoryId] = set()

    def open(self, episode: Episode) -> None:
        """Reset a new episode's environment and tokenize its first prompt. An async `reset` waits for `bring_up`."""
        episode.settings, episode.sampling = self._settings, self._sampling
        self.stepper.open(episode)

    def note_admitted(self, episode: Episode) -> None:
        """Record that an episode is admitted, so that failed ones can wait for its calls as evidence."""
        self._retrying.note_admitted(episode)

    async def bring_up(self, episode: Episode) -> Started:
        """Start an opened episode's sandbox or agent before its first turn, or record that the episode failed.

        Both training and evaluation start episodes here. Dropping the trajectory does not interrupt this,
        because a half-started sandbox cannot be closed reliably.
        """
        trajectory_id, known_tokens = episode.trajectory_id, len(episode.tokens)
        self._coming_up.add(trajectory_id)
        with SlotWaits() as waits:
            # The controller frees an episode's slot before the episode is closed.
            if self._slots is not None:
                with waiting_for_slot():
                    await self._slots.acquire()
                self._open_episodes.when_closed(episode, self._slots.release)
            if trajectory_id in self._store and (failure := await self._retrying.launch(episode)):
                self._referee.settle(episode, Report(failure=failure))
        self._coming_up.remove(trajectory_id)
        if episode.error or trajectory_id not in self._store:
            self.close_episode(episode)
        return Started(len(episode.tokens) if len(episode.tokens) != known_tokens else 0, waits.seconds)

    def fail(self, episode: Episode, message: str) -> None:
        """End an episode because its inference engine failed. The model is not penalized."""
        self._referee.settle(episode, Report(failure=Failure(message, cause=Cause.MACHINE)))

    def close_episode(self, episode: Episode) -> None:
        """Close an episode that will not run to completion."""
        self._retrying.note_ended(episode.trajectory_id)
        self._open_episodes.close(episode)

    # EnvironmentPort methods

    def start(self, action_id: ActionId, action: StartTrajectory) -> None:
        """Start an admitted trajectory's environment in the background."""
        if action.trajectory_id in self._store:
            self.note_admitted(self._store[action.trajectory_id])
        self._starts.start(action_id, action.trajectory_id)

    def prepare(self, action_id: ActionId, action: PrepareEnvironment) -> None:
        """Prewarm a trajectory's environment before its admission."""
        self._starts.prepare(action_id, action.trajectory_id)

    def drop(self, action: DropTrajectory) -> None:
        """Cancel a dropped trajectory's pending work and close its episode."""
        trajectory_id = action.trajectory_id
        self._starts.forget(trajectory_id)
        self._retrying.note_ended(trajectory_id)
        self._actions.pop(trajectory_id, None)
        task = self._tasks.pop(trajectory_id, None)
        if task is not None:
            task.cancel()
        episode = self._store.remove(trajectory_id)
        if trajectory_id not in self._coming_up:
            self._open_episodes.close(episode, after=task)
        if action.drop_reason is DropReason.REQUEUED:
            return
        # If the whole group was dropped, mark it done so that a resumed run does not repeat it.
        if episode is not None and not self._store.group(episode.group_id):
            self._progress.drop(int(episode.group_id))
        elif episode is not None and self._groups is not None:
            self._groups.look_at(episode.group_id)

    # TurnStore methods, called by the engines

    def prompt_of(self, trajectory_id: TrajectoryId) -> TurnPrompt:
        """Build the generation request for the trajectory's current turn."""
        episode = self._store[trajectory_id]
        if isinstance(episode.state, PlayedEpisode):
            episode.settings = replace(episode.settings, forced_tokens=episode.state.output_tokens)
        prompt = self._store.prompt_of(trajectory_id)
        if isinstance(episode.state, ActionReader) and self._environment.turn_rules.stop:
            return replace(prompt, is_quoted=partial(self._stopped_in_think_block, episode, episode.state))
        return prompt

    def _stopped_in_think_block(self, episode: Episode, reader: ActionReader, turn: Sequence[int]) -> bool:
        """Return whether the turn ended on a stop string that the model wrote inside a `<think>` block."""
        text, before = self._tokens.turn_text(turn), len(self._tokens.turn_text(turn[:-1]))
        if not any(tag in text[max(0, before - len(tag) + 1) :] for tag in self._environment.turn_rules.stop):
            return False
        if self._in_prefilled_think_block(episode, turn):
            return True
        return without_open_thought(text) != text and not reader.action_end(text)

    def context_of(self, trajectory_id: TrajectoryId) -> Sequence[int]:
        """Return the trajectory's tokens so far."""
        return tuple(self._store[trajectory_id].tokens)

    def engine_text(self, token_ids: Sequence[int]) -> str:
        """Decode tokens into the text that an engine searches for stop strings."""
        return self._tokens.engine_text(token_ids)

    def parse_request(self, trajectory_id: TrajectoryId, result: GenerateResult) -> ParseRequest | None:
        """Build the request for the engine's tool-call parser, or return None if none is needed.

        `<think>` blocks are omitted, because a parser would mistake calls inside them for real ones.
        """
        if (
            trajectory_id not in self._store
            or not (episode := self._store[trajectory_id]).settings.parsed_tools
        ):
            return None
        whole = [*episode.turn_tokens, *result.token_ids]
        count, reason, _ = self._trim_to_action(episode, whole, result.finish_reason)
        turn = self._tokens.without_stop(whole[:count])
        # Skip truncated turns, because some parsers complete a partial call.
        if self._truncating_limit(episode, count, reason) or self._in_prefilled_think_block(episode, turn):
            return None
        visible_tokens = self._tokens.after_thoughts(turn)
        return ParseRequest(visible_tokens, episode.settings.parsed_tools) if visible_tokens else None

    def on_turn_end(self, trajectory_id: TrajectoryId, turn: int, result: GenerateResult) -> TurnOutcome:
        """Store a finished turn's tokens, and decide whether to call a tool or end the episode."""
        if trajectory_id not in self._store:  # Dropped, but the turn finished before it could be aborted.
            return TurnOutcome(NextStep.UNKNOWN)
        episode = self._store[trajectory_id]
        self._store_turn(episode, result)
        self._actions[trajectory_id] = self.stepper.step(episode, result.cached_tokens)
        return self._actions[trajectory_id][0]

    def _truncating_limit(self, episode: Episode, num_tokens: int, finish_reason: str) -> str:
        """Return the limit that truncated the current turn: `tokens`, `context`, or "" for none.

        A turn is not truncated if the environment asks for very short answers by design.
        """
        if finish_reason != "length":
            return ""
        needs_tags = isinstance(episode.state, ActionReader) and episode.state.needs_tags
        if self._has_short_turns and num_tokens >= self._sampling.max_new_tokens and not needs_tags:
            return ""
        return cutting_limit(episode.turn_start + num_tokens, self._store.max_model_len)

    def _store_turn(self, episode: Episode, result: GenerateResult) -> None:
        """Store a finished turn in the episode. Tokens after its tool calls or answer are removed or masked."""
        episode.extend_generated(_tokens_of(result))
        sequence = episode.sequence
        start = episode.turn_start
        tokens = self._tokens
        output = episode.turn_tokens
        engine_reason = "stop" if episode.settings.forced_tokens else result.finish_reason
        count, reason, text = self._trim_to_action(episode, output, engine_reason)
        after_action = removed = len(output) - count
        if (
            removed
            and output[-1] in tokens.stop_token_ids
            and is_punctuation(tokens.decode(output[count:-1], special=True))
        ):
            # Mask instead of removing, so that the end-of-turn token is trained in its sampled context.
            after_action, removed = removed - 1, 0
            sequence.generated[start + count : -1] = [False] * after_action
        elif removed:
            sequence.truncate(start + count)
        turn = Turn(
            sequence,
            start,
            len(sequence.tokens),
            reason,
            max_tokens=episode.settings.max_tokens,
            after_action_tokens=after_action,
            removed_tokens=removed,
            is_overrun=bool(removed) and engine_reason == "length",
            cut_off_by=self._truncating_limit(episode, count, reason),
            text=text,
            parsed=result.call,
        )
        episode.turns.append(turn)

    def _trim_to_action(self, episode: Episode, turn: list[int], finish_reason: str) -> tuple[int, str, str]:
        """Return a turn's token count, finish reason and text if cut after its tool calls or answer.

        Stop strings cannot make this cut: they would also end a turn inside a `<think>` block, or between two
        tool calls.
        """
        tokens = self._tokens
        content_tokens = tokens.without_stop(turn)
        text = tokens.turn_text(content_tokens)
        if self._in_prefilled_think_block(episode, turn):
            return len(turn), finish_reason, f"<think>{text}"
        end = episode.state.action_end(text) if isinstance(episode.state, ActionReader) else 0
        if end and not text[end:].strip():
            # For model families without closing tags, the rewritten call looks closed even if truncated.
            end = end if finish_reason == "length" and not has_malformed_call(text) else 0
        if not end:
            return len(turn), finish_reason, text
        count = tokens_up_to(text[:end], content_tokens, tokens.turn_text)
        return count, "stop", tokens.turn_text(content_tokens[:count])

    def _in_prefilled_think_block(self, episode: Episode, turn: Sequence[int]) -> bool:
        """Return whether the chat template opened a `<think>` block that the turn never closes."""
        is_opened = opens_thought(self._tokens, episode.tokens, episode.turn_start)
        return is_opened and "</think>" not in self._tokens.turn_text(turn)

    def on_turn_failed(self, trajectory_id: TrajectoryId, turn: int, result: GenerateResult) -> None:
        """Keep a failed turn's partial output, so that the next attempt continues from there."""
        if trajectory_id in self._store:
            self._store[trajectory_id].extend_generated(_tokens_of(result))

    def after_turn(self, trajectory_id: TrajectoryId, turn: int) -> None:
        """Start the tool call, or the end of the episode, that follows a finished turn."""
        if trajectory_id not in self._actions:  # The controller dropped it in response to `TurnFinished`.
            return
        task = self._spawn(self.respond(trajectory_id, turn), f"trajectory {trajectory_id}")
        self._tasks[trajectory_id] = task
        task.add_done_callback(lambda done: self._forget(trajectory_id, done))

    async def respond(self, trajectory_id: TrajectoryId, turn: int) -> None:
        """Run a finished turn's tool call and append the result, or end the episode."""
        episode, (outcome, action) = self._store[trajectory_id], self._actions.pop(trajectory_id)
        result = await self._retrying.follow(episode, action, has_ended=outcome.next_step is NextStep.END)
        if trajectory_id not in self._store:  # Dropped, but its code ignored the cancellation.
            self.close_episode(episode)
        elif isinstance(result, NextTurn):
            name, status, prompt, latency_s, waited_s = result
            added, episode.turn = self.stepper.begin_turn(episode, prompt), turn + 1
            size = len(episode.tokens)
            self._emit(ev.ToolReturned(trajectory_id, turn, name, status, added, latency_s, size, waited_s))
        else:
            self._end(episode, result)

    def _forget(self, trajectory_id: TrajectoryId, task: "asyncio.Task[None]") -> None:
        if self._tasks.get(trajectory_id) is task:
            del self._tasks[trajectory_id]

    def _end(self, episode: Episode, report: Report) -> None:
        """Close an episode whose turns are over, and emit `TrajectoryFinished`."""
        self._referee.settle(episode, report)
        self.close_episode(episode)
        if isinstance(self.stepper, AgentStepper):
            episode.state = None  # Free the messages while the episode waits for its train step.
        forked = sum(len(each.tokens) for each in episode.sequences) - len(episode.tokens)
        ended = episode.trajectory_id, episode.turn + 1, episode.reward, episode.error, forked
        how = episode.ending, report.waited_s, episode.after_action_tokens
        is_placeholder = has_masked_placeholder(self._overlong, episode)
        self._emit(ev.TrajectoryFinished(*ended, episode.outcome is None, *how, is_placeholder))
        if self._groups is not None:
            self._groups.look_at(episode.group_id)


def _tokens_of(result: GenerateResult) -> TurnTokens:
    return TurnTokens(result.token_ids, result.logprobs, result.versions(), result.routed_experts)


class MixedEnvironment:
    """Forwards each call to the `RealEnvironment` of the trajectory's data source, in a job with several sources."""

    def __init__(self, ports: Sequence[RealEnvironment], group_size: int) -> None:
        self._ports, self._group_size = ports, group_size
        self.engine_text = ports[0].engine_text

    def _of(self, trajectory_id: TrajectoryId) -> RealEnvironment:
        # The id is used because a dropped trajectory's episode is gone while its last calls arrive.
        return self._ports[trajectory_id % REQUEUE_ID_STEP // self._group_size % len(self._ports)]

    def open(self, episode: Episode) -> None:
        self._of(episode.trajectory_id).open(episode)

    def close_episode(self, episode: Episode) -> None:
        self._of(episode.trajectory_id).close_episode(episode)

    def start(self, action_id: ActionId, action: StartTrajectory) -> None:
        self._of(action.trajectory_id).start(action_id, action)

    def prepare(self, action_id: ActionId, action: PrepareEnvironment) -> None:
        self._of(action.trajectory_id).prepare(action_id, action)

    def drop(self, action: DropTrajectory) -> None:
        self._of(action.trajectory_id).drop(action)

    def prompt_of(self, trajectory_id: TrajectoryId) -> TurnPrompt:
        return self._of(trajectory_id).prompt_of(trajectory_id)

    def context_of(self, trajectory_id: TrajectoryId) -> Sequence[int]:
        return self._of(trajectory_id).context_of(trajectory_id)

    def parse_request(self, trajectory_id: TrajectoryId, result: GenerateResult) -> ParseRequest | None:
        return self._of(trajectory_id).parse_request(trajectory_id, result)

    def on_turn_end(self, trajectory_id: TrajectoryId, turn: int, result: GenerateResult) -> TurnOutcome:
        return self._of(trajectory_id).on_turn_end(trajectory_id, turn, result)

    def on_turn_failed(self, trajectory_id: TrajectoryId, turn: int, result: GenerateResult) -> None:
        self._of(trajectory_id).on_turn_failed(trajectory_id, turn, result)

    def after_turn(self, trajectory_id: TrajectoryId, turn: int) -> None:
        self._of(trajectory_id).after_turn(trajectory_id, turn)
