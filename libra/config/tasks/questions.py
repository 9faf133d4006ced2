"""The settings of the built-in tasks that answer a dataset's questions."""

import math
from dataclasses import dataclass, field
from typing import Any, Final, Literal

from libra.config.tasks.parts import ColumnsConfig, DialogueConfig, GraderConfig, Part, SandboxConfig

INDEX_SUFFIX: Final = ".sqlite"
NUM_CONNECTIONS: Final = 4
"""The number of concurrent searches in an on-disk index."""


@dataclass(frozen=True, slots=True)
class DatasetConfig:
    """Your own prompts and reward function."""

    data_path: str = ""
    """A JSON Lines, Parquet, JSON or CSV file, or a folder of them."""
    skip_bad_rows: bool = False
    """Skip unusable rows instead of rejecting the dataset."""
    columns: ColumnsConfig = field(default_factory=ColumnsConfig)
    reward_function: str = field(default="", metadata={"function": True})
    """The function, as `file.py:function` relative to the experiment file, or `package.module:function`."""
    reward_kwargs: dict[str, Any] = field(default_factory=dict[str, Any])
    """Extra keyword arguments for the reward function."""
    reward_timeout_s: float = 60.0
    """Time limit of a reward call, in seconds per completion scored."""
    reward_concurrency: int = 8
    """Maximum concurrent calls of the reward function, each in its own process."""
    reward_on_error: float | None = None
    """The reward given to each completion if its reward call fails; null gives the lowest reward to
    the completion that causes the failure.
    """
    system_prompt: str = ""
    """System message for rows that have none."""
    chat: bool | None = True
    """Apply the model's chat template; false sends plain text. Null follows TRL: only prompts given as
    messages get the template, and they must not end with an assistant message.
    """
    rewards: tuple[Part, ...] = field(default=(), metadata={"parts": True})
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
        for name in ("reward_timeout_s", "reward_concurrency"):
            if not (value := getattr(self, name)) > 0:
                raise ValueError(f"{name} must be positive, got {value}")
        if self.reward_on_error is not None and not math.isfinite(self.reward_on_error):
            raise ValueError(f"reward_on_error must be finite, got {self.reward_on_error}")


@dataclass(frozen=True, slots=True)
class Gsm8kConfig:
    """Grade-school word problems."""

    data_path: str = ""
    """A JSON Lines, Parquet, JSON or CSV file, or a folder of them; empty generates synthetic tasks."""
    skip_bad_rows: bool = False
    """Skip unusable rows instead of rejecting the dataset."""
    num_tasks: int = 64
    """Number of synthetic tasks to generate."""
    task_seed: int = 0
    """Seed for generating synthetic tasks."""
    dialogue: DialogueConfig = field(default_factory=DialogueConfig)
    grader: GraderConfig = field(default_factory=GraderConfig)
    columns: ColumnsConfig = field(default_factory=ColumnsConfig)

    def __post_init__(self) -> None:
        if self.num_tasks < 1:
            raise ValueError(f"num_tasks must be at least 1, got {self.num_tasks}")


@dataclass(frozen=True, slots=True)
class DapoMathConfig:
    """Competition math problems."""

    data_path: str = ""
    """A JSON Lines, Parquet, JSON or CSV file, or a folder of them; empty generates synthetic tasks."""
    skip_bad_rows: bool = False
    """Skip unusable rows instead of rejecting the dataset."""
    num_tasks: int = 64
    """Number of synthetic tasks to generate."""
    task_seed: int = 0
    """Seed for generating synthetic tasks."""
    max_prompt_characters: int = 0
    """Skip problems longer than this; 0 means no limit."""
    tool: Literal["none", "python", "checker"] = "none"
    """The tool offered to the model; a tool needs `dialogue.max_turns` of at least 2."""
    python_packages: bool = False
    """Let the `python` tool import installed packages, such as sympy."""
    dialogue: DialogueConfig = field(default_factory=DialogueConfig)
    grader: GraderConfig = field(default_factory=GraderConfig)
    sandbox: SandboxConfig = field(default_factory=SandboxConfig)
    columns: ColumnsConfig = field(default_factory=ColumnsConfig)

    def __post_init__(self) -> None:
        if self.num_tasks < 1:
            raise ValueError(f"num_tasks must be at least 1, got {self.num_tasks}")
        if self.max_prompt_characters < 0:
            raise ValueError(
                "max_prompt_characters must not be negative (0 for no limit), got "
                f"{self.max_prompt_characters}"
            )
        if (self.tool != "none") != (self.dialogue.max_turns > 1):
            raise ValueError(
                f"tool is {self.tool} with dialogue.max_turns {self.dialogue.max_turns}: a tool needs at least 2 "
                "turns, and without one there is only the answer"
            )


@dataclass(frozen=True, slots=True)
class SearxngConfig:
    """Settings of the SearXNG search client."""

    url: str = ""
    """The server's URL, such as `http://searxng-host:8080`."""
    time_limit_s: float = 10.0
    """Time limit of one request."""
    num_tries: int = 3
    """Maximum attempts per search."""
    retry_wait_s: float = 0.5
    """The delay before the first retry. It doubles for each further retry."""
    max_requests_per_s: float = 20.0
    """The request rate limit for the whole run. 0 means unlimited."""
    engines: str = ""
    """Comma-separated search engines; empty uses the server's defaults."""
    outage_limit_s: float = 240.0
    """How long episodes wait for this server while it is down, in place of `executor.outage_limit_s`."""

    def __post_init__(self) -> None:
        if self.url and not self.url.startswith(("http://", "https://")):
            raise ValueError(f"url must begin with http:// or https://, got {self.url!r}")
        if not self.time_limit_s > 0:
            raise ValueError(f"time_limit_s must be positive, got {self.time_limit_s}")
        if not self.outage_limit_s >= 0:
            raise ValueError(f"outage_limit_s must not be negative, got {self.outage_limit_s}")
        if self.num_tries < 1:
            raise ValueError(f"num_tries must be at least 1, got {self.num_tries}")
        if self.retry_wait_s < 0 or self.max_requests_per_s < 0:
            raise ValueError(
                "retry_wait_s and max_requests_per_s must not be negative, got "
                f"retry_wait_s={self.retry_wait_s}, max_requests_per_s={self.max_requests_per_s}"
            )


@dataclass(frozen=True, slots=True)
class SearchR1Config:
    """Question answering with a search tool."""

    data_path: str = ""
    """A JSON Lines, Parquet, JSON or CSV file, or a folder of them; empty generates synthetic tasks."""
    skip_bad_rows: bool = False
    """Skip unusable rows instead of rejecting the dataset."""
    num_tasks: int = 64
    """Number of synthetic tasks to generate."""
    task_seed: int = 0
    """Seed for generating synthetic tasks."""
    reward: Literal["exact_match", "f1"] = "exact_match"
    """Score answers by `exact_match` (0 or 1) or by word-level `f1`."""
    backend: Literal["fts5", "searxng"] = "fts5"
    """Search a local SQLite index (`fts5`) or a SearXNG server."""
    corpus_path: str = ""
    """A data file of documents or an index (`.sqlite`) for `fts5`; empty uses a synthetic corpus."""
    num_hits: int = 3
    """Results shown per search."""
    max_hit_characters: int = 1000
    """Maximum characters shown per result."""
    search_limit_s: float = 30.0
    """Time limit of one `fts5` search."""
    searxng: SearxngConfig = field(default_factory=SearxngConfig)
    dialogue: DialogueConfig = field(default_factory=lambda: DialogueConfig(max_turns=5))
    columns: ColumnsConfig = field(default_factory=ColumnsConfig)

    def __post_init__(self) -> None:
        for name in ("num_tasks", "num_hits", "max_hit_characters"):
            if getattr(self, name) < 1:
                raise ValueError(f"{name} must be at least 1, got {getattr(self, name)}")
        if not self.search_limit_s > 0:
            raise ValueError(f"search_limit_s must be positive, got {self.search_limit_s}")
