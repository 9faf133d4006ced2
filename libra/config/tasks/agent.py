"""The configuration of an external agent."""

import math
from dataclasses import dataclass, field
from typing import Annotated, Any, Final

from libra.config.tasks.parts import Part
from libra.core.settings import IN_WORKLOAD, MAY_CHANGE, MODELLED, NEW_CURVE, NO_EFFECT, WARNS, NotSimulated
from libra.system.secrets import without_secrets

MAX_BODY_BYTES: Final = 8 * 2**20


@dataclass(frozen=True, slots=True)
class AgentConfig:
    """Settings for your own agent, which calls Libra through the OpenAI or Anthropic API."""

    data_path: Annotated[str, IN_WORKLOAD] = ""
    """A JSON Lines, Parquet, JSON or CSV file, or a folder of them. Each row is one task."""
    skip_bad_rows: Annotated[bool, IN_WORKLOAD] = False
    """Whether to skip unreadable rows instead of rejecting the dataset."""
    function: Annotated[str, IN_WORKLOAD] = field(default="", metadata={"function": True})
    """The agent function, as `file.py:function` or `package.module:function`. It is called with `(row,
    base_url, api_key)`.
    """
    function_kwargs: Annotated[dict[str, Any], IN_WORKLOAD] = field(default_factory=dict[str, Any])
    """Extra keyword arguments for the agent function."""
    interpreter_path: Annotated[str, WARNS, NEW_CURVE, IN_WORKLOAD] = ""
    """The Python interpreter (3.11 or later) that runs the agent function, if its packages are not in Libra's
    environment.
    """
    command: Annotated[str, IN_WORKLOAD] = ""
    """A shell command to run as the agent, instead of a function. It receives the row on stdin, and the
    variables `OPENAI_BASE_URL` and `OPENAI_API_KEY`.
    """
    cwd_path: Annotated[str, IN_WORKLOAD] = "."
    """The agent's working directory, relative to the experiment file."""
    timeout_s: Annotated[float, WARNS, NEW_CURVE, NotSimulated()] = 1800.0
    """The agent's time limit per trajectory, excluding waits for the model. An agent that times out keeps any
    reward that it has posted, and otherwise gets the reward of a limit.
    """
    max_calls: Annotated[int, MODELLED] = 256
    """The maximum number of model calls per trajectory. Further calls are rejected. A call for `n` choices
    counts `n` times.
    """
    max_body_bytes: Annotated[int, WARNS, NEW_CURVE, NO_EFFECT] = MAX_BODY_BYTES
    """The maximum size of a request body."""
    anthropic_variables: Annotated[bool, WARNS, NEW_CURVE, IN_WORKLOAD] = False
    """Whether to also point `ANTHROPIC_BASE_URL` and `ANTHROPIC_API_KEY` at Libra. Leave this off if the
    agent needs them for a judge.
    """
    all_nodes: Annotated[bool, MAY_CHANGE, MODELLED] = False
    """Whether to spread the agents over all nodes of the job. Libra's API server then also listens on the
    job's network.
    """
    rewards: Annotated[tuple[Part, ...], IN_WORKLOAD] = field(default=(), metadata={"parts": True})
    """TRL-style reward functions that score each group's conversations, each as `{function, weight, kwargs}`.
    They add to the agent's own reward, which becomes optional.
    """
    reward_timeout_s: Annotated[float, WARNS, NEW_CURVE, NotSimulated()] = 60.0
    """The time limit of a call to one of the `rewards` functions, per conversation scored."""

    def __post_init__(self) -> None:
        if self.function and self.command:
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
        """The agent's name in error messages."""
        return self.function or repr(without_secrets({"command": self.command})["command"][:60])
