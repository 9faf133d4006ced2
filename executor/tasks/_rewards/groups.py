"""What a reward that scores a whole group receives, and the end of an episode that waits for such a reward."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Self, TypeAlias

from executor.tasks.environments.base import End, EnvironmentFailed, Task
from libra.config.schema import ExperimentConfig

Chat: TypeAlias = list[dict[str, Any]]
_TRIAL_TEXTS: Final = ("I am not sure.", "Let me think about it.\nThe answer is 42.", "Yes")


class Reward(float):
    """A reward with its `parts`: the unweighted score of each function, and the other numbers that they returned.

    metrics, columns: what TRL's `log_metric` and `log_extra` received. is_fallback: it is `reward_on_error`.
    """

    parts: dict[str, float]
    metrics: Mapping[str, float] = {}
    columns: Mapping[str, Any] = {}
    is_fallback = False


@dataclass(frozen=True, slots=True)
class Completion:
    """One member of a group, in the forms that TRL passes. own: the part of its reward that needs no group."""

    prompt: str | Chat
    completion: str | Chat
    token_ids: Sequence[int]
    own: Reward | None = None

    @classmethod
    def of(cls, task: Task, answer: str | dict[str, Any], token_ids: Sequence[int]) -> Self:
        """Make the completion of a single turn. answer: its text, or for a chat the assistant's message."""
        chat = [{"role": each.role, "content": each.content, **each.extra} for each in task.messages]
        if not chat:
            return cls(task.text, answer if isinstance(answer, str) else answer["content"], token_ids)
        return cls(
            chat, [{"role": "assistant", "content": answer} if isinstance(answer, str) else answer], token_ids
        )


def trial_group(task: Task, size: int, *, as_chat: bool = False) -> list[Completion]:
    """Return made-up completions, whose token ids are their bytes. as_chat: messages even if the task has none."""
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
    """The sizes of a run. The defaults serve trial calls outside of one."""

    group_size: int = 4
    total_steps: int = 100
    mini_batches: int = 1
    epochs_per_step: float = 0.0

    @classmethod
    def of(cls, experiment: ExperimentConfig, num_tasks: int) -> Self:
        """Return those of an experiment that trains on so many tasks."""
        size, steps = experiment.n_samples, experiment.total_steps
        return cls(size, steps, experiment.trainer.mini_batches, experiment.batch_size / size / num_tasks)

    def state_at(self, version: int) -> dict[str, Any]:
        """Return the fields of TRL's `trainer_state`, which counts optimizer steps."""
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
    """The end of an episode whose reward needs its group. Outside a run, `score` makes it a group of one.

    own: gives `Completion.own`. chat: the prompt and completion of an episode that is more than one turn.
    """

    score_group: ScoreGroup
    task: Task
    own: End | None = None
    chat: tuple[Chat, Chat] | None = None
