"""The config sections that several built-in tasks share."""

from dataclasses import dataclass, field
from typing import Annotated, Any, Final

from libra.core.ranges import at_least, not_negative, positive
from libra.core.settings import IN_WORKLOAD, MAY_CHANGE, MODELLED, NO_EFFECT, NotSimulated

CORE_FRACTION: Final = 0.75
"""The fraction of a node's cores for sandboxes. The rest are for its engines, trainer ranks and driver."""


@dataclass(frozen=True, slots=True)
class SandboxConfig:
    """The limits of a model's programs and commands, and what they may reach."""

    time_limit_s: Annotated[float, NotSimulated()] = 10.0
    """The wall-clock time limit, measured from the program's start."""
    cpu_limit_s: Annotated[int, NotSimulated()] = 0
    """CPU time limit; 0 means slightly more than `time_limit_s`."""
    memory_limit_bytes: Annotated[int, IN_WORKLOAD] = 1 << 30
    """Address space limit of each process."""
    output_limit_bytes: Annotated[int, IN_WORKLOAD] = 16_384
    """Output beyond this size is truncated, with a marker."""
    flood_limit_bytes: Annotated[int, IN_WORKLOAD] = 1 << 26
    """A program that writes more output than this is killed."""
    max_processes: Annotated[int, IN_WORKLOAD] = 64
    """A program is killed if it starts more processes than this."""
    max_concurrent: Annotated[int, MAY_CHANGE, MODELLED] = 8
    """The maximum number of programs running at once in the whole job. Waiting for a slot counts against no
    time limit. 0 means 8, or with `all_nodes` the total of the nodes' slots.
    """
    network: Annotated[bool, IN_WORKLOAD] = False
    """Allow network access."""
    folders: Annotated[tuple[str, ...], MAY_CHANGE, IN_WORKLOAD] = ()
    """The folders that programs may read besides the system's and Python's, relative to the job file. The job's
    data, hidden tests and run folder stay hidden inside them.
    """
    allow_unconfined: Annotated[bool, MAY_CHANGE, NO_EFFECT] = False
    """Run a model's code even on a host that cannot confine it, or in containers that show more than the job
    names. It may then read the answers and change your files.
    """

    def __post_init__(self) -> None:
        positive(self, "time_limit_s")
        not_negative(self, "cpu_limit_s", hint="0 for a little over time_limit_s")
        if self.memory_limit_bytes < 1 << 26:
            raise ValueError(
                "memory_limit_bytes must be at least 67108864 (64 MiB), or no program starts, got "
                f"{self.memory_limit_bytes}"
            )
        at_least(self, 1, "output_limit_bytes")
        if self.flood_limit_bytes < self.output_limit_bytes:
            raise ValueError(
                "flood_limit_bytes must be at least output_limit_bytes, got "
                f"flood_limit_bytes={self.flood_limit_bytes}, output_limit_bytes={self.output_limit_bytes}"
            )
        at_least(self, 1, "max_processes")
        not_negative(self, "max_concurrent", hint="0 for the default")
        if not all(self.folders):
            raise ValueError("folders has an empty name; name a folder, or leave it out")


@dataclass(frozen=True, slots=True)
class DialogueConfig:
    """The prompt format and turn limits of an environment.

    `turn_start`, `loose_calls` and `allowed_characters` help very weak models that cannot follow the format.
    """

    max_turns: Annotated[int, MODELLED] = 1
    """Maximum turns per episode, including the last answer."""
    max_turn_tokens: Annotated[int, MODELLED] = 0
    """Token limit per turn; 0 uses `executor.sampling.max_new_tokens`."""
    chat: Annotated[bool, IN_WORKLOAD] = True
    """Apply the model's chat template; false sends plain text."""
    instructions: Annotated[bool, IN_WORKLOAD] = True
    """Add instructions on how to answer and call tools."""
    turn_start: Annotated[str, IN_WORKLOAD] = ""
    """Prefix assumed at the start of each turn, such as `Answer: `."""
    loose_calls: Annotated[bool, IN_WORKLOAD] = False
    """Treat every turn but the last as a tool call."""
    allowed_characters: Annotated[str, IN_WORKLOAD] = ""
    """Sample only tokens made of these characters; empty allows all."""
    system_prompt: Annotated[str, IN_WORKLOAD] = ""
    """Text that replaces the built-in instructions, for rows without a system message."""

    def __post_init__(self) -> None:
        at_least(self, 1, "max_turns")
        not_negative(self, "max_turn_tokens", hint="0 for the experiment's own bound")
        if self.chat and self.turn_start:
            raise ValueError(
                "turn_start is for plain text: with chat: true the template says how a turn begins"
            )


@dataclass(frozen=True, slots=True)
class ColumnsConfig:
    """The names of the dataset's columns. A dot selects a nested column, as in `extra_info.question`."""

    prompt: Annotated[str, IN_WORKLOAD] = ""
    """Column with the text or chat messages; empty tries the usual names."""
    answer: Annotated[str, IN_WORKLOAD] = ""
    """Column with the reference answer; empty tries the usual names."""
    system: Annotated[str, IN_WORKLOAD] = ""
    """Column with a system message; empty means none."""
    tools: Annotated[str | None, IN_WORKLOAD] = "tools"
    """Column with tool descriptions for the chat template; null ignores it."""


@dataclass(frozen=True, slots=True)
class GraderConfig:
    """Limits of the mathematics grader."""

    time_limit_s: Annotated[int, NotSimulated()] = 5
    """The CPU time limit per answer. An answer that exceeds it is graded as wrong."""
    max_programs: Annotated[int, MAY_CHANGE, MODELLED] = 2
    """The maximum number of grader processes."""

    def __post_init__(self) -> None:
        at_least(self, 1, "time_limit_s", "max_programs")


@dataclass(frozen=True, slots=True)
class Part:
    """One reward function in a weighted sum."""

    function: str = field(metadata={"function": True})
    """The function, as `file.py:function` or `package.module:function`."""
    weight: float = 1.0
    """The function's weight in the sum."""
    kwargs: dict[str, Any] = field(default_factory=dict[str, Any])
    """Extra keyword arguments for the function."""
