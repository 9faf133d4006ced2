"""Data types for reward functions that score a whole group of completions in one call."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Self, TypeAlias

from executor.tasks.environments.base import End, Task
from executor.tasks.tools.result import EnvironmentFailed
from libra.config.schema import ExperimentConfig

Chat: TypeAlias = list[dict[str, Any]]
_TRIAL_TEXTS: Final = ("I am not sure.", "Let me think about it.\nThe answer is 42.", "Yes")


class Reward(float):
    """A scalar reward with a breakdown for logging.

    Attributes:
        parts: Each function's unweighted score (unless it is the only one), and any other numbers that it returned.
        metrics: The values passed to TRL's `log_metric`.
        columns: The values passed to TRL's `log_extra`.
        error: Why scoring failed, if the value is `reward_on_error`.
    """

    parts: dict[str, float]
    metrics: Mapping[str, float] = {}
    columns: Mapping[str, Any] = {}
    error: EnvironmentFailed | None = None


@dataclass(frozen=True, slots=True)
class Completion:
    """One completion of a group, in the format that TRL passes to reward functions.

    Attributes:
        own: The reward already given by functions that score one response at a time.
    """

    prompt: str | Chat
    completion: str | Chat
    token_ids: Sequence[int]
    own: Reward | None = None

    @classmethod
    def of(cls, task: Task, answer: str | dict[str, Any], token_ids: Sequence[int]) -> Self:
        """Build a single-turn completion from the response text or assistant message."""
        chat = [{"role": each.role, "content": each.content, **each.extra} for each in task.messages]
        if not chat:
            return cls(task.text, answer if isinstance(answer, str) else answer["content"], token_ids)
        return cls(
            chat, [{"role": "assistant", "content": answer} if isinstance(answer, str) else answer], token_ids
        )


def trial_group(task: Task, size: int, *, as_chat: bool = False) -> list[Completion]:
    """Return `size` dummy completions for testing a reward function.

    Each text's UTF-8 bytes serve as its token ids.

    Args:
        as_chat: Use chat messages even if the task has none.
    """
    texts = [*filter(str.strip, [task.answer[:2000]]), *_TRIAL_TEXTS]
    group: list[Completion] = []
    for text in (texts[number % len(texts)] for number in range(size)):
        member = Completion.of(task, text, list(text.encode(errors="replace")))
        if as_chat:
            chats = [{"role": "user", "content": task.text}], [{"role": "assistant", "content": text}]
            member = Completion(*chats, member.token_ids)
        group.append(member)
    return group


@dataclass(frozen=True, slots=True)
class Schedule:
    """The run settings, such as group size and total steps, that TRL-style reward functions depend on.

    The defaults are for test calls outside a run.
    """

    group_size: int = 4
    total_steps: int = 100
    mini_batches: int = 1
    epochs_per_step: float = 0.0

    @classmethod
    def of(cls, experiment: ExperimentConfig, num_tasks: int) -> Self:
        """Return the group size and step counts of an experiment that trains on `num_tasks` tasks."""
        size, steps = experiment.n_samples, experiment.total_steps
        return cls(size, steps, experiment.trainer.mini_batches, experiment.batch_size / size / num_tasks)

    def state_at(self, version: int) -> dict[str, Any]:
        """Return the fields of TRL's `trainer_state` after `version` training steps.

        As in TRL, its step counts are optimizer steps, one per mini-batch.
        """
        return {
            "global_step": version * self.mini_batches,
            "max_steps": self.total_steps * self.mini_batches,
            "epoch": version * self.epochs_per_step,
            "is_local_process_zero": True,
            "is_world_process_zero": True,
        }


Scores: TypeAlias = list[Reward | EnvironmentFailed]
ScoreGroup: TypeAlias = Callable[[Task, Sequence[Completion], Mapping[str, Any]], Awaitable[Scores]]


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupEnd(End):
    """The end of an episode whose reward is computed together with the other samples of its prompt.

    Outside a run, the inherited `score` callback scores the episode alone.

    Attributes:
        own: Computes the reward from functions that score one response at a time.
        chat: The prompt and completion messages of a multi-turn episode.
    """

    score_group: ScoreGroup
    task: Task
    own: End | None = None
    chat: tuple[Chat, Chat] | None = None
