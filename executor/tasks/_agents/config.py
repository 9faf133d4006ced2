"""The settings of an outside agent."""

import math
from dataclasses import dataclass, field
from typing import Any, Final

from executor.tasks._rewards.weighted_rewards import Part

MAX_BODY_BYTES: Final = 8 * 2**20


@dataclass(frozen=True, slots=True)
class AgentConfig:
    """Your own agent, which calls Libra with the APIs of OpenAI or Anthropic."""

    data_path: str = ""
    """A JSON Lines, Parquet, JSON or CSV file, or a folder of them. Each row is one task."""
    skip_bad_rows: bool = False
    """Skip unreadable rows instead of refusing the data set."""
    function: str = field(default="", metadata={"function": True})
    """The agent, as `file.py:function` or `package.module:function`. It gets `(row, base_url, api_key)`."""
    function_kwargs: dict[str, Any] = field(default_factory=dict[str, Any])
    """Extra keyword arguments for the function."""
    interpreter_path: str = ""
    """The Python, 3.11 or later, that runs the function, if its packages are not installed beside Libra."""
    command: str = ""
    """A shell command instead of a function. It gets the row on stdin, `OPENAI_BASE_URL` and `OPENAI_API_KEY`."""
    cwd_path: str = "."
    """The agent's working directory, relative to the experiment file."""
    timeout_s: float = 1800.0
    """Time limit of one trajectory's agent. Waits for the model do not count. An agent that reaches it keeps the
    reward that it has posted, and otherwise gets `executor.limit_reward`."""
    max_calls: int = 256
    """Model calls of one trajectory, after which further calls are refused. A call counts `n` times."""
    max_body_bytes: int = MAX_BODY_BYTES
    """Size limit of a request."""
    anthropic_variables: bool = False
    """Also set `ANTHROPIC_BASE_URL` and `ANTHROPIC_API_KEY`. Leave it off if the agent needs them for a judge."""
    all_nodes: bool = False
    """Spread the agents over all nodes of the job. The endpoint then listens on the job's network too."""
    rewards: tuple[Part, ...] = field(default=(), metadata={"parts": True})
    """Functions in TRL's form that score each group's conversations, as `{function, weight, kwargs}`. They add to the
    agent's own reward, which it may then omit."""
    reward_timeout_s: float = 60.0
    """Time limit of one call of them, for each conversation that it scores."""

    def __post_init__(self) -> None:
        if bool(self.function) == bool(self.command):
            raise ValueError("set either function (such as agent.py:run) or command, but not both")
        if self.function and not all(self.function.rpartition(":")):
            raise ValueError(
                f"function must be file.py:function or package.module:function, got {self.function!r}"
            )
        for name in ("function_kwargs", "interpreter_path"):
            if self.command and getattr(self, name):
                raise ValueError(f"{name} has no effect on a command; remove it")
        for name in ("timeout_s", "max_calls", "max_body_bytes", "reward_timeout_s"):
            if not 0 < (value := getattr(self, name)) < math.inf:
                raise ValueError(f"{name} must be positive and finite, got {value}")

    @property
    def name(self) -> str:
        """The agent's name in messages."""
        return self.function or repr(self.command[:60])
