"""What an environment is: tasks, and for each trajectory an episode that answers its turns.

1. An environment is made once, from its own frozen config, before anything is started: outside the event loop. It
   knows its tasks, and of each trajectory that is played it keeps nothing: that is the `EnvironmentEpisode`, made by
   `reset`. Before the run, episodes are made for a look at their first prompts.
2. `step` decides at once, from what the model has written, whether a tool is called or the episode is over; it
   neither waits nor blocks. What takes time (the tool, a reward that must be computed) is in what it returns.
   A `step` that blocks is interrupted after `ExecutorConfig.step_timeout_s`, and costs its episode.
3. An episode sees texts and token ids, no tokenizer: `executor.tasks._prompts.chat` makes tokens of observations.
4. Whatever a model writes is a turn. What is no well-formed tool call is a failed call, never an error of the run.
5. All randomness comes from the generator given to `reset`. The samples of a group get equal generators, and so one
   problem. Evaluation has generators of its own, which are the same at every step.
6. An environment that needs something outside the run, or has data to tell of, has a `preflight` too (`Prepared`);
   one that starts something of its own has a `close` (`Closing`).
7. Fields of its config whose names end in `_path` are file names: relative to the experiment file where the user
   writes them, and found from here where the environment gets them.
8. An episode that can use a tool call as the engine's parser read it has a `step_parsed` too (`TakesParsedCalls`).
9. An exception in `reset`, `step`, `observe` or a reward costs that episode, which is dropped and counted, and
   so does a value of the wrong type. A tool asks for the same by raising `EnvironmentFailed`. But if `step` or the
   reward raises on a turn that was cut off or has an unparsable call, the episode gets `executor.limit_reward`.
10. `reset` may be `async def`. An episode may have a `close`, plain or `async def`, which is called exactly once:
    when it ends, is dropped, was only made for its first prompt, or is still under way at the end of the run.
11. If a tool's result does not fit into the context, the episode's `on_context_full` returns its `End`. Without that
    method `step` gets an empty turn, and unless it returns an `End` the episode gets `executor.limit_reward`.
12. An episode starts when its trajectory is admitted, or earlier with `start_ahead`: an `async def reset` runs then,
    followed by the episode's `start_sandbox`, if it has one. A plain `reset` runs when the prompt is fetched, and
    does not count against `start_ahead.max_environments`.
"""

import asyncio
import errno
import math
import traceback
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Protocol, TypeAlias, runtime_checkable

import numpy as np

from executor.tasks.environments._deadline import OverdueError, await_in_time
from executor.tasks.tools.result import EnvironmentFailed as EnvironmentFailed
from executor.tasks.tools.result import ToolResult
from libra.core._endings import AT_A_LIMIT, Ending
from libra.core._parts import Key
from libra.core.errors import UserError
from libra.core.ids import ToolStatus

_MACHINE_FAULTS: Final = frozenset(
    (errno.EAGAIN, errno.EDQUOT, errno.EIO, errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOSPC,
     errno.ECONNREFUSED, errno.ECONNRESET, errno.EHOSTUNREACH, errno.ENETUNREACH)
)  # fmt: skip
_REASONS: Final = (Ending.ANSWER, *AT_A_LIMIT)
_MAX_ERROR_CHARACTERS: Final = 500
_MAX_REWARD: Final = 1e15
"""The squares of larger rewards come close to overflowing float32."""


@dataclass(frozen=True, slots=True)
class Message:
    """One message of a chat. extra: its other keys for the chat template, such as `tool_calls`."""

    role: str
    content: str
    extra: Mapping[str, Any] = field(default_factory=dict, hash=False)

    def __post_init__(self) -> None:
        _require_text("a message's role", self.role)
        _require_text("a message's content", self.content)

    @classmethod
    def from_dict(cls, message: Mapping[str, Any]) -> "Message":
        """Read a message in the form of OpenAI's API. Raises ValueError or TypeError."""
        extra = {key: value for key, value in message.items() if value is not None}
        role: Any = extra.pop("role", None)
        content: Any = extra.pop("content", "" if role == "assistant" else None)
        return cls(role, "".join(map(_part_text, content)) if isinstance(content, list) else content, extra)


def _part_text(part: Any) -> str:
    if isinstance(part, str):
        return part
    kind = part.get("type") or "text" if isinstance(part, Mapping) else type(part).__name__
    if kind not in ("text", "input_text", "output_text") or not isinstance(part.get("text"), str):
        raise ValueError(f"content has a part of type {kind} without text, and only text can be trained on")
    return part["text"]


def _require_text(name: str, value: object) -> None:
    if not isinstance(value, str):
        raise TypeError(f"{name} must be a str, got {value!r:.60}")


def _as_messages(messages: Sequence[Any]) -> tuple[Message, ...]:
    if all(type(message) is Message for message in messages):
        return tuple(messages)
    for message in messages:
        if not isinstance(message, Message | Mapping):
            raise TypeError(f"messages must be Message objects or dicts, got {message!r:.60}")
    return tuple(each if isinstance(each, Message) else Message.from_dict(each) for each in messages)


@dataclass(frozen=True, slots=True)
class Observation:
    """What the model sees next, in one of three forms: `messages` for the model's chat template, `text`, or
    `token_ids`; the last two are taken as they are. tools: descriptions for the template, with the first prompt only.

    Messages may be given as OpenAI-style dicts. formatted: special tokens in `text` are read as such, not spelt out.
    """

    messages: tuple[Message, ...] = ()
    text: str = ""
    token_ids: tuple[int, ...] = ()
    tools: tuple[Mapping[str, Any], ...] = ()
    formatted: bool = field(default=False, compare=False)

    def __post_init__(self) -> None:
        _require_text("an observation's text", self.text)
        if self.messages:
            object.__setattr__(self, "messages", _as_messages(self.messages))
        if sum((bool(self.messages), bool(self.text), bool(self.token_ids))) > 1:
            raise ValueError("an observation has one form: messages, text or token_ids")


@dataclass(frozen=True, slots=True)
class Task:
    """One prompt of a data set. prompt_id: its place there, from 0. meta: whatever its environment needs.

    messages: the whole chat, where the data gives one; `text` is then what the user says in it. tools: those
    that the data describes. solution: a whole response that the data gives as right. place: file and line of its row.
    """

    prompt_id: int
    text: str
    answer: str = ""
    meta: Mapping[str, Any] = field(default_factory=dict)
    messages: tuple[Message, ...] = ()
    tools: tuple[Mapping[str, Any], ...] = ()
    solution: str = field(default="", compare=False)
    place: str = field(default="", compare=False)

    def __post_init__(self) -> None:
        if self.messages:
            object.__setattr__(self, "messages", _as_messages(self.messages))


@dataclass(frozen=True, slots=True)
class TurnRules:
    """How an environment bounds each turn. max_tokens: 0 for the experiment's own bound (the smaller one holds).

    allowed_characters: the engine samples only tokens made of these (and the end of the turn); empty for all.
    max_prompt_tokens: where a tool's result makes the next prompt longer, the episode is over; 0 for no such bound.
    stop: strings that end a turn, besides those of the experiment.
    """

    max_tokens: int = 0
    allowed_characters: str = ""
    max_prompt_tokens: int = 0
    stop: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class ParsedCall:
    """A tool call as an engine's parser read it, not yet checked. arguments: JSON text, as in OpenAI's API.

    following: the turn's later calls.
    """

    name: str
    arguments: str
    following: tuple["ParsedCall", ...] = ()


@dataclass(frozen=True, slots=True)
class ToolCall:
    """The turn calls a tool. `call` keeps its own time limit."""

    name: str
    call: Callable[[], Awaitable[ToolResult]]


@dataclass(frozen=True, slots=True)
class End:
    """The episode is over. reward: any finite number; where finding it takes time, `score` finds it.

    reason: `answer`, or the environment's own limit that ended it: `turns`, `tokens`, `context` or `time`. Without
    one, it ended with its answer, unless its last turn was cut off or its context is full.
    """

    reward: float = math.nan
    score: Callable[[], Awaitable[float]] | None = None
    reason: str = field(default="", kw_only=True, compare=False)

    def __post_init__(self) -> None:
        if self.reason and self.reason not in _REASONS:
            raise ValueError(f"an End's reason must be one of {', '.join(_REASONS)}, got {self.reason!r:.60}")

    async def final_reward(self, time_limit_s: float = math.inf) -> float:
        """The reward. Raises ValueError if it is not finite, and EnvironmentFailed if `score` takes too long."""
        reward = self.reward if self.score is None else await _in_time(self.score, time_limit_s)
        if not math.isfinite(reward):
            raise ValueError(f"a reward must be a finite number, got {reward}")
        if abs(float(reward)) > _MAX_REWARD:
            raise ValueError(f"a reward must lie between -{_MAX_REWARD:g} and {_MAX_REWARD:g}, got {reward}")
        return reward


async def _in_time(score: Callable[[], Awaitable[float]], time_limit_s: float) -> float:
    try:
        return await await_in_time("a reward", time_limit_s, score)
    except OverdueError:
        name = getattr(score, "__qualname__", "score")
        raise EnvironmentFailed(
            (f"reward: {name} took more than ", Key("executor.score_timeout_s"), f", {time_limit_s:g} s")
        ) from None


StepOutcome: TypeAlias = ToolCall | End
"""The result of one step of an episode: a tool call to make, or the end of the episode."""


class EnvironmentEpisode(Protocol):
    """One trajectory in its environment."""

    @property
    def first_prompt(self) -> Observation:
        """What the first turn answers."""
        ...

    def step(self, turn_text: str, turn_token_ids: Sequence[int]) -> StepOutcome:
        """The model has written a whole turn; the text lacks the token that ended it."""
        ...

    def observe(self, result: ToolResult) -> Observation | End:
        """What the next turn sees of the tool's result; or the end, where the result decides that there is none."""
        ...


@runtime_checkable
class TakesParsedCalls(Protocol):
    """What an episode may have besides, if its first prompt offers tools."""

    def step_parsed(self, turn_text: str, parsed: ParsedCall | None) -> StepOutcome:
        """In the place of `step`, with the call that the engine found in the turn; None to read it from the text."""
        ...


class Environment(Protocol):
    """See the module. Its constructor takes `(config: <a frozen dataclass>)`."""

    @property
    def tasks(self) -> Sequence[Task]:
        """The data set."""
        ...

    @property
    def turn_rules(self) -> TurnRules:
        """The same for every turn."""
        ...

    def reset(
        self, task: Task, rng: np.random.Generator
    ) -> EnvironmentEpisode | Awaitable[EnvironmentEpisode]:
        """A new episode of `task`."""
        ...


@runtime_checkable
class Prepared(Protocol):
    """What an environment may have besides: a look at what it needs."""

    async def preflight(self) -> Sequence[str]:
        """Look whether all is there that the episodes need. Returns what `check` prints, such as counts of the data.

        Called before the run, in an event loop of its own, and followed by `close`. Raises UserError.
        """
        ...


@runtime_checkable
class Closing(Protocol):
    """What an environment may have besides: an end."""

    async def close(self) -> None:
        """End what the episodes have started; they may start it again."""
        ...


async def call_tool(call: ToolCall, time_limit_s: float) -> ToolResult:
    """Carry a tool call out, at most `time_limit_s` long, not counting its waits for a free slot.

    A tool that raises is a failed call, since the model's input may be the cause. Faults of the machine or of a
    service are not shown to the model: they raise EnvironmentFailed.
    """
    clock = asyncio.get_running_loop().time
    called_s = clock()
    try:
        return await await_in_time(f"the tool {call.name}", time_limit_s, call.call)
    except (OverdueError, TimeoutError):
        text = f"[{call.name} timed out after {time_limit_s:g} s]"
        return ToolResult(ToolStatus.TIMEOUT, text, clock() - called_s)
    except Exception as error:
        is_machine = isinstance(error, OSError) and error.errno in _MACHINE_FAULTS
        if is_machine or isinstance(error, ConnectionError | UserError):
            raise EnvironmentFailed(f"{call.name}: {describe_error(error)}") from error
        text = f"[{call.name} failed: {type(error).__name__}: {error}]"
        return ToolResult(ToolStatus.FAILURE, text, clock() - called_s)


def describe_error(error: BaseException) -> str:
    """Return one line that can be stored. Unless it is a UserError, it has the type and the place too."""
    try:
        text = str(error).strip().partition("\n")[0][:_MAX_ERROR_CHARACTERS]
    except Exception:  # Its own __str__ is broken.
        text = ""
    if not (text and isinstance(error, UserError)):
        frames = traceback.extract_tb(error.__traceback__)
        outside = [each for each in frames if each.filename != __file__ and each.filename[:1] != "<"]
        places = [f" (at {each.filename}:{each.lineno})" for each in outside[-1:]]
        text = f"{type(error).__name__}: {text}{''.join(places)}"
    return text.encode("utf-8", "replace").decode()
