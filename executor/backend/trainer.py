"""The real backend's `TrainerPort`, which connects the controller to the trainer processes."""

import asyncio
import dataclasses
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from itertools import chain, compress
from statistics import fmean
from typing import Any, Protocol, TypeAlias

import numpy as np

from executor.backend.learning_signal import EmptyBatches
from executor.backend.prompt_digests import prompts_by_group
from executor.storage.checkpoints import Progress
from executor.system.clock import WallClock
from executor.tasks.episodes import Episode, EpisodeStore, mean_values, truncated_fraction
from executor.tasks.outcomes import Penalized, Rewarded
from executor.trainer.batch import Sample, Softmax, StepResult, TrainBatch
from libra.config.executor.overlong import OverlongConfig, has_masked_placeholder
from libra.core import events as ev
from libra.core.actions import AccumulateGradients, PublishWeights, ResizeTrainer, StartTrainStep
from libra.core.averages import mean
from libra.core.errors import UserError
from libra.core.ids import ActionId, FailureKind, GroupId, WeightVersion
from libra.core.ports import Emit


class Trainer(Protocol):
    """The trainer client methods that `RealTrainer` needs."""

    async def step(self, batch: TrainBatch, version: int) -> StepResult: ...
    async def accumulate(self, piece: TrainBatch, version: int, dp_ranks: tuple[int, ...]) -> None: ...


BetweenSteps: TypeAlias = Callable[[], AbstractAsyncContextManager[float]]
"""The type of `RealTrainer.between_steps`, a context manager that keeps the trainer idle."""


class ResizeFailed(UserError):
    """A failed trainer resize, after which training continues with the old parallel layout."""

    def __init__(self, message: str, kind: FailureKind = FailureKind.ENGINE_ERROR) -> None:
        super().__init__(message)
        self.kind = kind


class Resizer(Protocol):
    """The interface for changing the trainer's parallel layout, one `ResizeTrainer` action at a time."""

    async def resize(self, action: ResizeTrainer, between_steps: BetweenSteps) -> float:
        """Resize the trainer, and return the time at which training paused, as `between_steps` yields it.

        Raises:
            ResizeFailed: If the old layout remains in use. Any other exception ends the run attempt.
        """
        ...


@dataclass
class StepLog:
    """The statistics of one train step, for `steps.jsonl` and the status line.

    Attributes:
        prompts: The trained prompts' positions in the run's prompt order.
        reward_mean: The mean trajectory reward, before the length penalty.
        truncated_fraction: The fraction of turns that hit a token limit.
        masked_fraction, length_penalty_mean: The masking and penalty that `executor.overlong` applied.
        agent_calls: Counts of external agents' model calls that began a trajectory (`first`), extended a
            token sequence (`merged`), began another sequence (`forked`) or were retries (`retried`).
        reward_parts: The mean of each reward function.
        logged: The mean of each metric that reward functions logged.
        group_reward_s: The mean time to score a group.
        prompt_digests: Hashes of the distinct first prompts.
        num_mixed_groups: The number of groups whose samples got different first prompts.
        endings: Episode counts by end reason. Includes episodes that ended but were dropped since the
            previous step.
        after_action_tokens_mean: The untrained part of `output_tokens_mean`, generated after a turn's tool
            calls or answer.
        sources: The `num_trajectories` and `reward_mean` of each data source, if the job has several.
    """

    version: int
    prompts: list[int]
    reward_mean: float
    reward_std: float
    num_trajectories: int
    num_groups: int
    started_s: float
    finished_s: float
    staleness_mean: float
    output_tokens_mean: float
    figures: dict[str, Any] = field(default_factory=dict)
    truncated_fraction: float = 0.0
    masked_fraction: float = 0.0
    length_penalty_mean: float = 0.0
    agent_calls: dict[str, int] = field(default_factory=dict)
    reward_parts: dict[str, float] = field(default_factory=dict)
    logged: dict[str, float] = field(default_factory=dict)
    group_reward_s: float = 0.0
    prompt_digests: list[str] = field(default_factory=list)
    num_mixed_groups: int = 0
    endings: dict[str, int] = field(default_factory=dict)
    after_action_tokens_mean: float = 0.0
    sources: dict[str, dict[str, float]] = field(default_factory=dict)


@dataclass(frozen=True)
class TrainerHooks:
    """The callbacks invoked before and after each train step.

    Attributes:
        checkpoint: Starts a checkpoint if one is due.
        logged: Receives each finished step's statistics.
        trained: Receives each step's version and episodes.
        may_begin: Awaited before each step, to delay it. The trainer can be resized during this wait.
    """

    checkpoint: Callable[[], Awaitable[None]]
    logged: Callable[[StepLog], None]
    trained: Callable[[int, list[Episode]], None] = lambda version, episodes: None
    may_begin: Callable[[int], Awaitable[None]] = lambda version: asyncio.sleep(0)


class RealTrainer:
    """Executes the controller's train steps, weight publications and resizes on the real trainer.

    A step trains on finished episodes and removes them from `store`. Any checkpoint is taken before the
    step is reported done, so it holds the state between two steps, and matches exactly the prompts trained on
    so far (`executor.storage.checkpoints`).

    Args:
        publish: Makes the current weights loadable by engines, or raises `UserError`.
        max_empty_batches: Start no further step after this many in a row had no learning signal. None
            follows the evidence.
        before_step: Waits until a colocated trainer's GPUs are free.
        turn: A lock that blocks weight transfers during each step.
        resizer: None if the trainer's parallel layout is fixed.
        settle: Waits until the controller's pending actions have started.
        sorts_groups: Order each batch by group id, so that floating-point rounding is the same in every run.
            Set this only if the batch's gradient is one sum, as it is without mini-batches or streaming.
    """

    def __init__(
        self,
        trainer: Trainer,
        store: EpisodeStore,
        progress: Progress,
        clock: WallClock,
        emit: Emit,
        spawn: Callable[[Coroutine[Any, Any, None], str], Any],
        hooks: TrainerHooks,
        publish: Callable[[int], Awaitable[None]],
        *,
        max_empty_batches: int | None,
        before_step: Callable[[], Awaitable[None]] = lambda: asyncio.sleep(0),
        temperature: float = 1.0,
        turn: Callable[[], AbstractAsyncContextManager[None]] = nullcontext,
        overlong: OverlongConfig | None = None,
        resizer: Resizer | None = None,
        settle: Callable[[], Awaitable[None]] = lambda: asyncio.sleep(0),
        sorts_groups: bool = False,
    ) -> None:
        self._trainer = trainer
        self._store = store
        self._progress = progress
        self._clock = clock
        self._emit = emit
        self._spawn = spawn
        self._hooks = hooks
        self._make_loadable = publish
        self._temperature = temperature
        self._overlong = overlong or OverlongConfig()
        self._before_step = before_step
        self._turn = turn
        self._resizer = resizer
        self._settle = settle
        self._sorts_groups = sorts_groups
        self.empty_batches = EmptyBatches(max_empty_batches, self._overlong)
        self._is_held = False
        self._not_begun: set[asyncio.Task[Any] | None] = set()
        self._stepping = asyncio.Lock()
        self._publishing = asyncio.Lock()
        self._updating = asyncio.Lock()
        self._asked_version = progress.version

    def start_step(self, action_id: ActionId, action: StartTrainStep) -> None:
        """Start a train step in the background."""
        group_ids = tuple(sorted(action.group_ids)) if self._sorts_groups else action.group_ids
        step = partial(self._step, action_id, group_ids)
        self._spawn(self._unless_held(step), f"train step {self._progress.version + 1}")

    def accumulate(self, action_id: ActionId, action: AccumulateGradients) -> None:
        """Start accumulating gradients for part of the next batch in the background."""
        accumulate = partial(self._accumulate, action_id, action)
        self._spawn(self._unless_held(accumulate), f"gradients of step {self._progress.version + 1}")

    async def _unless_held(self, work: Callable[[], Awaitable[None]]) -> None:
        """Run `work` unless training is halted. Halting also cancels `work` until it has called `_on_begun`."""
        if self._is_held:
            return
        self._not_begun.add(asyncio.current_task())
        try:
            await work()
        finally:
            self._on_begun()

    def _on_begun(self) -> None:
        self._not_begun.discard(asyncio.current_task())

    def _begin_nothing(self) -> None:
        """Cancel the train steps that the trainer has not begun, and ignore later ones."""
        self._is_held = True
        for task in filter(None, self._not_begun):
            task.cancel()

    async def _accumulate(self, action_id: ActionId, action: AccumulateGradients) -> None:
        """Accumulate gradients for some groups of the next batch.

        The episodes are kept, so the train step can recompute any gradients that the trainer loses.
        """
        async with self._stepping:
            await self._before_step()
            piece = self._batch(action.group_ids)[0]
            async with self._turn():
                self._on_begun()
                started_s = self._clock.now_s()
                await self._trainer.accumulate(piece, self._progress.version + 1, action.dp_ranks)
            self._emit(ev.GradientsAccumulated(action_id, started_s, self._clock.now_s()))

    def _batch(
        self, group_ids: tuple[GroupId, ...]
    ) -> tuple[TrainBatch, list[Episode], list[float], list[float]]:
        """Return the groups' training batch, and their episodes, length penalties and masked fractions."""
        episodes = [e for group_id in group_ids for e in self._store.group(group_id) if e.finished]
        softmax = Softmax.of_engines(
            self._temperature, episodes[0].settings.allowed_token_ids if episodes else None
        )
        store = self._store
        penalties = [
            self._overlong.penalty_of(e, store.max_new_tokens(e), store.max_model_len) for e in episodes
        ]
        masked = [self._overlong.masked_sequences(episode) for episode in episodes]
        # Omit placeholder rewards, which would shift the group's baseline. A group with only placeholders has
        # no baseline, and is kept.
        is_real = [not has_masked_placeholder(self._overlong, episode) for episode in episodes]
        graded = {episode.group_id for episode in compress(episodes, is_real)}
        is_sent = [real or e.group_id not in graded for e, real in zip(episodes, is_real, strict=True)]
        samples = chain.from_iterable(
            compress(map(_samples_of, episodes, _training_rewards(episodes, penalties), masked), is_sent)
        )
        return TrainBatch(tuple(samples), softmax), episodes, penalties, [fmean(each) for each in masked]

    async def hold(self) -> None:
        """Wait for the current train step to finish, and block all later steps."""
        self._begin_nothing()
        await self._stepping.acquire()

    async def finish_update(self) -> bool:
        """Wait for any weight update in flight, and block all later train steps.

        Returns:
            Whether the run's recorded progress matches the trainer's weights, so that a checkpoint is safe.
        """
        self._begin_nothing()
        await self._updating.acquire()
        return self._asked_version == self._progress.version

    async def finish_publication(self) -> None:
        """Wait until the trainer has finished publishing weights for the rollout engines."""
        async with self._publishing:
            pass

    async def _step(self, action_id: ActionId, group_ids: tuple[GroupId, ...]) -> None:
        await self._hooks.may_begin(self._progress.version + 1)
        async with self._stepping:
            await self._before_step()
            await self._train(action_id, group_ids)

    async def _train(self, action_id: ActionId, group_ids: tuple[GroupId, ...]) -> None:
        asked_s = self._clock.now_s()
        batch, episodes, penalties, masked = self._batch(group_ids)
        version, batching_s = self._progress.version + 1, self._clock.now_s() - asked_s
        async with self._turn(), self._updating:
            self._on_begun()
            # The step's time excludes the wait for a weight sync.
            started_s = self._clock.now_s() - batching_s
            self._asked_version = version
            result = await self._trainer.step(batch, version)
        self.empty_batches.add(
            episodes,
            len(group_ids),
            result.num_zero_variance_groups,
            all_masked=min(masked, default=1) == 1,
        )
        if self.empty_batches.error:
            self._begin_nothing()
        self._progress.version = version
        self._progress.finish(int(group_id) for group_id in group_ids)
        for episode in episodes:
            self._store.remove(episode.trajectory_id)
        finished_s = self._clock.now_s()
        log = _build_step_log(version, episodes, group_ids, started_s, finished_s, result)
        log.endings = self._store.take_endings()
        log.masked_fraction = sum(masked) / max(1, len(episodes))
        log.length_penalty_mean = sum(penalties) / max(1, len(episodes))
        self._hooks.logged(log)
        if count := log.figures.get("num_unusable_logprobs"):
            logging.getLogger(__name__).warning(
                "warning: step %d: the engines gave no usable log-prob for %d of %d trained tokens; these have "
                "importance weight 1",
                version,
                count,
                log.figures["num_tokens"],
            )
        self._hooks.trained(version, episodes)
        await self._hooks.checkpoint()
        self._emit(
            ev.TrainStepFinished(
                action_id,
                WeightVersion(version),
                len(episodes),
                sum(len(sample.tokens) for sample in batch.samples),
                started_s,
                self._clock.now_s(),
            )
        )

    def publish(self, action_id: ActionId, action: PublishWeights) -> None:
        """Start publishing the trainer's weights for the rollout engines in the background."""
        self._spawn(self._publish(action_id, action.version), f"publication of version {action.version}")

    def resize(self, action_id: ActionId, action: ResizeTrainer) -> None:
        """Start changing the trainer's parallel layout, or emit `ActionFailed` if the layout is fixed."""
        if self._resizer is None:
            message = "the trainer's processes keep the layout that they were started with"
            self._emit(ev.ActionFailed(action_id, FailureKind.REFUSED, message))
        else:
            self._spawn(self._resize(self._resizer, action_id, action), "change of the trainer")

    async def _resize(self, resizer: Resizer, action_id: ActionId, action: ResizeTrainer) -> None:
        try:
            started_s = await resizer.resize(action, self.between_steps)
        except ResizeFailed as error:
            self._emit(ev.ActionFailed(action_id, error.kind, str(error)))
            return
        now_s = self._clock.now_s()
        self._emit(ev.TrainerResized(action_id, action.train_layout, action.node_gpus, started_s, now_s))

    @asynccontextmanager
    async def between_steps(self) -> AsyncIterator[float]:
        """Keep the trainer idle for the duration of the block, and yield the time at which it became idle.

        This first waits for the current step, then its weight publication, then any queued direct weight
        transfers. Later steps, publications and transfers wait until the block exits.
        """
        async with self._stepping:
            await self._settle()
            await self.finish_publication()
            async with self._turn(), self._publishing:
                yield self._clock.now_s()

    async def _publish(self, action_id: ActionId, version: WeightVersion) -> None:
        try:
            async with self._publishing:
                started_s = self._clock.now_s()
                await self._make_loadable(int(version))
        except UserError as error:
            self._emit(ev.ActionFailed(action_id, FailureKind.ENGINE_ERROR, str(error)))
            return
        self._emit(ev.WeightsPublished(action_id, version, started_s, self._clock.now_s()))


def _training_rewards(episodes: list[Episode], penalties: list[float]) -> list[float]:
    """Return the rewards minus length penalties, capping penalized episodes at their group's lowest normal reward.

    The cap keeps a short failure from ranking above a long wrong answer. Configured failure rewards are exempt.
    """
    rewards = [episode.reward - penalty for episode, penalty in zip(episodes, penalties, strict=True)]
    lowest: dict[GroupId, float] = {}
    for episode, reward in zip(episodes, rewards, strict=True):
        if isinstance(episode.outcome, Rewarded):
            lowest[episode.group_id] = min(reward, lowest.get(episode.group_id, reward))
    return [
        min(reward, lowest.get(episode.group_id, reward))
        if isinstance(episode.outcome, Penalized) and not episode.outcome.is_given
        else reward
        for episode, reward in zip(episodes, rewards, strict=True)
    ]


def _samples_of(episode: Episode, reward: float, masked: list[bool]) -> list[Sample]:
    """Return one training sample per token sequence. Only external agents and playback produce several."""
    return [
        Sample(
            trajectory_id=int(episode.trajectory_id),
            group_id=int(episode.group_id),
            tokens=np.asarray(each.tokens, np.int32),
            loss_mask=np.asarray(each.generated, np.bool_) & (not masked[number]),
            rollout_logprobs=np.asarray(each.logprobs, np.float32),
            reward=reward,
            routed_experts=np.concatenate(each.routed_experts) if each.routed_experts else None,
            is_fork=number > 0,
        )
        for number, each in enumerate(episode.sequences)
    ]


def _agent_calls(batch: list[Episode]) -> dict[str, int]:
    episodes = [e for e in batch if e.num_agent_retries is not None]  # A mix may have other sources too.
    if not (num_calls := sum(len(e.turns) for e in episodes)):
        return {}
    num_sequences = sum(len(e.sequences) for e in episodes)
    return {
        "first": len(episodes),
        "merged": num_calls - num_sequences,
        "forked": num_sequences - len(episodes),
        "retried": sum(e.num_agent_retries or 0 for e in episodes),
    }


def _build_step_log(
    version: int,
    episodes: list[Episode],
    group_ids: tuple[GroupId, ...],
    started_s: float,
    finished_s: float,
    result: StepResult,
) -> StepLog:
    rewards = np.array([e.reward for e in episodes])
    generated = np.array([e.num_output_tokens for e in episodes])
    trained_at = version - 1
    sequences = [each for e in episodes for each in e.sequences]
    lag = [trained_at - v for s in sequences for v, own in zip(s.versions, s.generated, strict=True) if own]
    shown = prompts_by_group(episodes).values()
    of_source = {
        name: [e.reward for e in episodes if e.source == name] for name in {e.source for e in episodes}
    }
    return StepLog(
        version=version,
        prompts=[int(group_id) for group_id in group_ids],
        reward_mean=mean(rewards),
        reward_std=float(rewards.std()) if len(rewards) else float("nan"),
        num_trajectories=len(episodes),
        num_groups=len(group_ids),
        started_s=started_s,
        finished_s=finished_s,
        staleness_mean=mean(lag),
        output_tokens_mean=mean(generated),
        after_action_tokens_mean=mean([e.after_action_tokens for e in episodes]),
        truncated_fraction=truncated_fraction(episodes),
        agent_calls=_agent_calls(episodes),
        sources={
            name: {"num_trajectories": len(own), "reward_mean": fmean(own)}
            for name, own in sorted(of_source.items())
            if name
        },
        reward_parts=mean_values([e.scores.parts for e in episodes]),
        logged=mean_values([e.scores.metrics for e in episodes]),
        group_reward_s=fmean([e.scores.group_s for e in episodes if e.scores.group_s] or [0.0]),
        prompt_digests=sorted({each for prompts in shown for each in prompts}),
        num_mixed_groups=sum(len(prompts) > 1 for prompts in shown),
        figures={f.name: getattr(result, f.name) for f in dataclasses.fields(result)},
    )
