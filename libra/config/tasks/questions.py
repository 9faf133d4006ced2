"""The settings of the built-in tasks that answer a dataset's questions, or generate their own."""

import math
import string
from dataclasses import dataclass, field
from math import comb
from typing import Annotated, Any, Final, Literal

from libra.config.tasks.parts import ColumnsConfig, DialogueConfig, GraderConfig, Part, SandboxConfig
from libra.core.ranges import at_least, not_negative, positive, within
from libra.core.settings import IN_WORKLOAD, MAY_CHANGE, MODELLED, NEW_CURVE, NO_EFFECT, WARNS, NotSimulated

INDEX_SUFFIX: Final = ".sqlite"
NUM_CONNECTIONS: Final = 4
"""The number of concurrent searches in an on-disk index."""

KEY_LETTERS: Final = string.ascii_uppercase
CODE_CHARACTERS: Final = string.ascii_lowercase + string.digits + string.ascii_uppercase
_MAX_NUMBER: Final = 999
COLORS: Final = ("red", "blue", "green", "yellow", "black", "white", "pink", "brown", "purple", "gray")
_MAX_TASKS: Final = 4096
"""The maximum tasks per split of `lookup`. With two facts, only about 5,400 test questions exist."""


@dataclass(frozen=True, slots=True)
class DatasetConfig:
    """Your own prompts and reward function."""

    data_path: Annotated[str, IN_WORKLOAD] = ""
    """A JSON Lines, Parquet, JSON or CSV file, or a folder of them."""
    skip_bad_rows: Annotated[bool, IN_WORKLOAD] = False
    """Skip unusable rows instead of rejecting the dataset."""
    columns: ColumnsConfig = field(default_factory=ColumnsConfig)
    reward_function: Annotated[str, IN_WORKLOAD] = field(default="", metadata={"function": True})
    """The function, as `file.py:function` relative to the experiment file, or `package.module:function`."""
    reward_kwargs: Annotated[dict[str, Any], IN_WORKLOAD] = field(default_factory=dict[str, Any])
    """Extra keyword arguments for the reward function."""
    reward_timeout_s: Annotated[float, WARNS, NEW_CURVE, NotSimulated()] = 60.0
    """Time limit of a reward call, in seconds per completion scored."""
    reward_concurrency: Annotated[int, MAY_CHANGE, MODELLED] = 8
    """Maximum concurrent calls of the reward function, each in its own process."""
    reward_on_error: Annotated[float | None, WARNS, NEW_CURVE, IN_WORKLOAD] = None
    """The reward given to each completion if its reward call fails; null gives the lowest reward to
    the completion that causes the failure.
    """
    system_prompt: Annotated[str, IN_WORKLOAD] = ""
    """System message for rows that have none."""
    chat: Annotated[bool | None, IN_WORKLOAD] = True
    """Apply the model's chat template; false sends plain text. Null follows TRL: only prompts given as
    messages get the template, and they must not end with an assistant message.
    """
    rewards: Annotated[tuple[Part, ...], IN_WORKLOAD] = field(default=(), metadata={"parts": True})
    """A list of `{function, weight, kwargs}` entries to use instead of `reward_function`; the reward is their
    weighted sum.
    """

    def __post_init__(self) -> None:
        if self.rewards and (self.reward_function or self.reward_kwargs):
            raise ValueError("rewards replaces reward_function and reward_kwargs; move those into its list")
        for name in filter(None, (self.reward_function, *(each.function for each in self.rewards))):
            if not all(name.rpartition(":")):
                raise ValueError(
                    f"reward_function must be file.py:function or package.module:function, got {name!r}"
                )
        positive(self, "reward_timeout_s", "reward_concurrency")
        if self.reward_on_error is not None and not math.isfinite(self.reward_on_error):
            raise ValueError(f"reward_on_error must be finite, got {self.reward_on_error}")


@dataclass(frozen=True, slots=True)
class Gsm8kConfig:
    """Grade-school word problems."""

    data_path: Annotated[str, IN_WORKLOAD] = ""
    """A JSON Lines, Parquet, JSON or CSV file, or a folder of them; empty generates synthetic tasks."""
    skip_bad_rows: Annotated[bool, IN_WORKLOAD] = False
    """Skip unusable rows instead of rejecting the dataset."""
    num_tasks: Annotated[int, IN_WORKLOAD] = 64
    """Number of synthetic tasks to generate."""
    task_seed: Annotated[int, IN_WORKLOAD] = 0
    """Seed for generating synthetic tasks."""
    dialogue: DialogueConfig = field(default_factory=DialogueConfig)
    grader: GraderConfig = field(default_factory=GraderConfig)
    columns: ColumnsConfig = field(default_factory=ColumnsConfig)

    def __post_init__(self) -> None:
        at_least(self, 1, "num_tasks")


@dataclass(frozen=True, slots=True)
class DapoMathConfig:
    """Competition math problems."""

    data_path: Annotated[str, IN_WORKLOAD] = ""
    """A JSON Lines, Parquet, JSON or CSV file, or a folder of them; empty generates synthetic tasks."""
    skip_bad_rows: Annotated[bool, IN_WORKLOAD] = False
    """Skip unusable rows instead of rejecting the dataset."""
    num_tasks: Annotated[int, IN_WORKLOAD] = 64
    """Number of synthetic tasks to generate."""
    task_seed: Annotated[int, IN_WORKLOAD] = 0
    """Seed for generating synthetic tasks."""
    max_prompt_characters: Annotated[int, IN_WORKLOAD] = 0
    """Skip problems longer than this; 0 means no limit."""
    tool: Annotated[Literal["none", "python", "checker"], IN_WORKLOAD] = "none"
    """The tool offered to the model; a tool needs `dialogue.max_turns` of at least 2."""
    python_packages: Annotated[bool, IN_WORKLOAD] = False
    """Let the `python` tool import installed packages, such as sympy."""
    dialogue: DialogueConfig = field(default_factory=DialogueConfig)
    grader: GraderConfig = field(default_factory=GraderConfig)
    sandbox: SandboxConfig = field(default_factory=SandboxConfig)
    columns: ColumnsConfig = field(default_factory=ColumnsConfig)

    def __post_init__(self) -> None:
        at_least(self, 1, "num_tasks")
        not_negative(self, "max_prompt_characters", hint="0 for no limit")
        if (self.tool != "none") != (self.dialogue.max_turns > 1):
            raise ValueError(
                f"tool is {self.tool} with dialogue.max_turns {self.dialogue.max_turns}: a tool needs at least 2 "
                "turns, and without one there is only the answer"
            )


@dataclass(frozen=True, slots=True)
class SearxngConfig:
    """Settings of the SearXNG search client."""

    url: Annotated[str, MAY_CHANGE, IN_WORKLOAD] = ""
    """The server's URL, such as `http://searxng-host:8080`."""
    time_limit_s: Annotated[float, NotSimulated()] = 10.0
    """Time limit of one request."""
    num_tries: Annotated[int, NotSimulated()] = 3
    """Maximum attempts per search."""
    retry_wait_s: Annotated[float, NotSimulated()] = 0.5
    """The delay before the first retry. It doubles for each further retry."""
    max_requests_per_s: Annotated[float, MAY_CHANGE, MODELLED] = 20.0
    """The request rate limit for the whole run. 0 means unlimited."""
    engines: Annotated[str, IN_WORKLOAD] = ""
    """Comma-separated search engines; empty uses the server's defaults."""
    outage_limit_s: Annotated[float, MAY_CHANGE, NO_EFFECT] = 240.0
    """How long episodes wait for this server while it is down, in place of `executor.outage_limit_s`."""

    def __post_init__(self) -> None:
        if self.url and not self.url.startswith(("http://", "https://")):
            raise ValueError(f"url must begin with http:// or https://, got {self.url!r}")
        positive(self, "time_limit_s")
        not_negative(self, "outage_limit_s")
        at_least(self, 1, "num_tries")
        not_negative(self, "retry_wait_s", "max_requests_per_s")


@dataclass(frozen=True, slots=True)
class SearchR1Config:
    """Question answering with a search tool."""

    data_path: Annotated[str, IN_WORKLOAD] = ""
    """A JSON Lines, Parquet, JSON or CSV file, or a folder of them; empty generates synthetic tasks."""
    skip_bad_rows: Annotated[bool, IN_WORKLOAD] = False
    """Skip unusable rows instead of rejecting the dataset."""
    num_tasks: Annotated[int, IN_WORKLOAD] = 64
    """Number of synthetic tasks to generate."""
    task_seed: Annotated[int, IN_WORKLOAD] = 0
    """Seed for generating synthetic tasks."""
    reward: Annotated[Literal["exact_match", "f1"], IN_WORKLOAD] = "exact_match"
    """Score answers by `exact_match` (0 or 1) or by word-level `f1`."""
    backend: Annotated[Literal["fts5", "searxng"], IN_WORKLOAD] = "fts5"
    """Search a local SQLite index (`fts5`) or a SearXNG server."""
    corpus_path: Annotated[str, IN_WORKLOAD] = ""
    """A data file of documents or an index (`.sqlite`) for `fts5`; empty uses a synthetic corpus."""
    num_hits: Annotated[int, IN_WORKLOAD] = 3
    """Results shown per search."""
    max_hit_characters: Annotated[int, IN_WORKLOAD] = 1000
    """Maximum characters shown per result."""
    search_limit_s: Annotated[float, NotSimulated()] = 30.0
    """Time limit of one `fts5` search."""
    searxng: SearxngConfig = field(default_factory=SearxngConfig)
    dialogue: DialogueConfig = field(default_factory=lambda: DialogueConfig(max_turns=5))
    columns: ColumnsConfig = field(default_factory=ColumnsConfig)

    def __post_init__(self) -> None:
        at_least(self, 1, "num_tasks", "num_hits", "max_hit_characters")
        positive(self, "search_limit_s")


@dataclass(frozen=True, slots=True)
class CipherConfig:
    """A toy task in which the model learns a secret code word for each letter."""

    num_keys: Annotated[int, IN_WORKLOAD] = 8
    """Number of distinct prompts."""
    answer_length: Annotated[int, MODELLED] = 4
    """Characters per code word, which is also the token limit per turn."""
    key_repeats: Annotated[int, IN_WORKLOAD] = 8
    """Number of times the key letter is repeated in the prompt, which helps a tiny model."""
    elsewhere_credit: Annotated[float, IN_WORKLOAD] = 0.5
    """Partial credit for a correct character in the wrong position, which makes early rewards frequent."""
    code_seed: Annotated[int, IN_WORKLOAD] = 0
    """Seed for generating the code words."""
    chat: Annotated[bool, IN_WORKLOAD] = False
    """Apply the model's chat template; false sends plain text."""

    def __post_init__(self) -> None:
        if not 2 <= self.num_keys <= len(KEY_LETTERS):
            raise ValueError(f"num_keys must lie between 2 and {len(KEY_LETTERS)}, got {self.num_keys}")
        at_least(self, 1, "answer_length")
        if self.num_keys * self.answer_length > len(CODE_CHARACTERS):
            raise ValueError(
                f"num_keys times answer_length must be at most {len(CODE_CHARACTERS)}: code words share no "
                f"character, got num_keys={self.num_keys}, answer_length={self.answer_length}"
            )
        at_least(self, 1, "key_repeats")
        within(self, "[0, 1)", "elsewhere_credit")


@dataclass(frozen=True, slots=True)
class CompareConfig:
    """A toy task that asks which of two numbers is larger."""

    question: Annotated[str, IN_WORKLOAD] = "Which is larger, {a} or {b}?"
    """The prompt, with {a} and {b} for the numbers."""
    system_prompt: Annotated[str, IN_WORKLOAD] = ""
    """The system message; empty uses the chat template's default."""
    min_number: Annotated[int, IN_WORKLOAD] = 10
    """Smallest number in a question."""
    max_number: Annotated[int, IN_WORKLOAD] = 99
    """Largest number in a question."""
    num_tasks: Annotated[int, IN_WORKLOAD] = 2048
    """Size of the training split; it must be even, because each pair is asked in both orders."""
    num_test_tasks: Annotated[int, IN_WORKLOAD] = 128
    """Size of the test split; it must be even."""
    split: Annotated[Literal["train", "test"], IN_WORKLOAD] = "train"
    """The split to use; evaluation sets `test`."""
    task_seed: Annotated[int, IN_WORKLOAD] = 0
    """Seed for generating synthetic tasks."""
    max_turn_tokens: Annotated[int, MODELLED] = 8
    """Maximum tokens per response."""

    def __post_init__(self) -> None:
        if "{a}" not in self.question or "{b}" not in self.question:
            raise ValueError(f"question must contain {{a}} and {{b}}, got {self.question!r}")
        low, high = self.min_number, self.max_number
        if not 0 <= low < high <= _MAX_NUMBER:
            raise ValueError(
                f"min_number must be below max_number, within 0 to {_MAX_NUMBER}, got {low} and {high}"
            )
        for name in ("num_tasks", "num_test_tasks"):
            if (count := getattr(self, name)) < 2 or count % 2:
                raise ValueError(f"{name} must be even and at least 2, got {count}")
        wanted, possible = self.num_tasks + self.num_test_tasks, 2 * comb(high - low + 1, 2)
        if wanted > possible:
            raise ValueError(
                f"num_tasks and num_test_tasks add up to {wanted}, but {low} to {high} gives only {possible} "
                "questions; lower them or widen the range"
            )
        at_least(self, 1, "max_turn_tokens")


@dataclass(frozen=True, slots=True)
class LookupConfig:
    """A toy task that states the colors of several objects and asks for one of them."""

    num_facts: Annotated[int, IN_WORKLOAD] = 3
    """Number of objects per prompt, from 2 to 10; a policy that ignores the question earns at most 1 /
    `num_facts`.
    """
    system_prompt: Annotated[str, IN_WORKLOAD] = "Answer in one word."
    """The system message; empty uses the chat template's default."""
    num_tasks: Annotated[int, IN_WORKLOAD] = 2048
    """Size of the training split, rounded up to a multiple of `num_facts`."""
    num_test_tasks: Annotated[int, IN_WORKLOAD] = 128
    """Size of the test split, rounded up to a multiple of `num_facts`."""
    split: Annotated[Literal["train", "test"], IN_WORKLOAD] = "train"
    """The split to use; evaluation sets `test`."""
    task_seed: Annotated[int, IN_WORKLOAD] = 0
    """Seed for generating synthetic tasks."""
    max_turn_tokens: Annotated[int, MODELLED] = 8
    """Maximum tokens per response."""

    def __post_init__(self) -> None:
        if not 2 <= self.num_facts <= len(COLORS):
            raise ValueError(f"num_facts must be from 2 to {len(COLORS)}, got {self.num_facts}")
        for name in ("num_tasks", "num_test_tasks"):
            if not 1 <= (count := getattr(self, name)) <= _MAX_TASKS:
                raise ValueError(f"{name} must be from 1 to {_MAX_TASKS}, got {count}")
        at_least(self, 1, "max_turn_tokens")


@dataclass(frozen=True, slots=True)
class ArithmeticConfig:
    """Arithmetic with a calculator tool."""

    num_tasks: Annotated[int, IN_WORKLOAD] = 64
    """Number of synthetic tasks to generate."""
    num_operands: Annotated[int, IN_WORKLOAD] = 2
    """Number of operands per expression."""
    max_operand: Annotated[int, IN_WORKLOAD] = 99
    """Largest value of an operand."""
    operators: Annotated[str, IN_WORKLOAD] = "+-*"
    """Operators to use, a subset of `+-*`."""
    max_turns: Annotated[int, MODELLED] = 3
    """Maximum turns per episode, including the final answer."""
    max_turn_tokens: Annotated[int, MODELLED] = 0
    """Token limit per turn; 0 uses `executor.sampling.max_new_tokens`."""
    allowed_characters: Annotated[str, IN_WORKLOAD] = ""
    """Sample only tokens made of these characters; empty allows all."""
    answer_share: Annotated[float, IN_WORKLOAD] = 0.7
    """Fraction of the reward given for the answer; the remainder rewards successful tool calls."""
    slow_call_share: Annotated[float, NotSimulated(0)] = 0.0
    """Fraction of tool calls that are delayed, to test timeouts."""
    slow_call_s: Annotated[float, NotSimulated(0)] = 60.0
    """Seconds by which a slow tool call is delayed."""
    task_seed: Annotated[int, IN_WORKLOAD] = 0
    """Seed for generating synthetic tasks."""
    chat: Annotated[bool, IN_WORKLOAD] = False
    """Apply the model's chat template; false sends plain text."""
    sandbox: SandboxConfig = field(
        default_factory=lambda: SandboxConfig(
            time_limit_s=5.0, memory_limit_bytes=1 << 28, output_limit_bytes=2048
        )
    )

    def __post_init__(self) -> None:
        at_least(self, 1, "num_tasks", "num_operands", "max_operand", "max_turns")
        if not self.operators or set(self.operators) - set("+-*"):
            raise ValueError(f"operators must be a non-empty subset of + - *, got {self.operators!r}")
        not_negative(self, "max_turn_tokens", hint="0 for the experiment's own bound")
        within(self, "[0, 1]", "answer_share", "slow_call_share")
        not_negative(self, "slow_call_s")
        if self.sandbox.folders:
            raise ValueError(
                "sandbox.folders has no effect, because the calculator reads no files; remove it"
            )
