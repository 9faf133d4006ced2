"""The settings of the built-in tasks that write programs or repair repositories."""

import os
import re
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Annotated, Final, Literal, NamedTuple, TypeAlias

from libra.config.tasks.parts import SandboxConfig
from libra.core.ranges import at_least, not_negative, positive, within
from libra.core.settings import IN_WORKLOAD, MAY_CHANGE, MODELLED, NotSimulated

FOLDERS: Final = "{folders}"
_VARIABLE: Final = re.compile(r"[A-Za-z_*][\w*]*", re.ASCII)
_FOLDER: Final = re.compile(r"(?P<host>/[^:,]*)(?::(?P<inside>/[^:,]*))?(?::(?P<mode>ro|rw))?")

MadeKind: TypeAlias = Literal["functions", "characters"]
TinyKind: TypeAlias = Literal["programs", "digits"]
ISSUE: Final = "{issue}"


class Folder(NamedTuple):
    """A host folder mounted into containers at the path `inside`, with `mode` either `ro` or `rw`."""

    host: str
    inside: str
    mode: str


@dataclass(frozen=True, slots=True)
class ContainerCommands:
    """The host folders and variables that containers receive, and custom container runtime commands.

    Commands may use the placeholders `{name}`, `{image}`, `{workdir}`, `{memory_bytes}`, `{max_processes}`,
    `{lifetime_s}` and `{scratch}`. `{scratch}` is a folder with empty `overlay` and `work` subfolders. The
    argument `{network}` expands to the flags for `sandbox.network`, and `{folders}` to the flags that mount
    `folders`.
    """

    start: Annotated[tuple[str, ...], IN_WORKLOAD] = ()
    """The command that starts the container and returns once it is running."""
    call: Annotated[tuple[str, ...], IN_WORKLOAD] = ()
    """The command prefix that runs a command in the container."""
    end: Annotated[tuple[str, ...], IN_WORKLOAD] = ()
    """Command that removes the container."""
    probe: Annotated[tuple[str, ...], IN_WORKLOAD] = ()
    """Command that fails if the runtime is unusable."""
    fetch: Annotated[tuple[str, ...], IN_WORKLOAD] = ()
    """The command that downloads `{image}` before its first use. With a custom `start`, there is no default."""
    variables: Annotated[tuple[str, ...], MAY_CHANGE, IN_WORKLOAD] = ()
    """The environment variables to pass through, by name or `*` pattern. Variables that configure the
    container runtime reach only the runtime; all others also reach the agent.
    """
    folders: Annotated[tuple[str, ...], MAY_CHANGE, IN_WORKLOAD] = ()
    """The host folders to mount in every container, as `/host[:/inside][:rw]`. They are read-only without `rw`."""

    def __post_init__(self) -> None:
        for name in self.variables:
            if not _VARIABLE.fullmatch(name):
                raise ValueError(f"variables has {name!r}; give names, such as PIP_INDEX_URL or PIP_*")
        folders_of(self)
        if self.folders and self.start and FOLDERS not in self.start:
            raise ValueError(f"folders has no effect on an own start; add the word {FOLDERS} to it")


def with_folders(commands: ContainerCommands, folders: Sequence[str]) -> ContainerCommands:
    """Add `sandbox.folders` as read-only mounts, raising ValueError if containers cannot have them."""
    return replace(commands, folders=(*commands.folders, *(f"{each}:{each}:ro" for each in folders)))


def folders_of(commands: ContainerCommands) -> list[Folder]:
    """Parse the `folders` setting into bind mounts, raising ValueError for a malformed entry."""
    found: list[Folder] = []
    for text in commands.folders:
        if not (match := _FOLDER.fullmatch(text)):
            raise ValueError(f"folders has {text!r}; write /host[:/inside][:rw] with absolute paths")
        inside = os.path.normpath(match["inside"] or match["host"])
        found.append(Folder(match["host"], inside, match["mode"] or "ro"))
    return found


@dataclass(frozen=True, slots=True)
class R2EGymConfig:
    """Repository repair with hidden tests."""

    data_path: Annotated[str, IN_WORKLOAD] = ""
    """A JSON Lines, Parquet, JSON or CSV file, or a folder of them; empty generates synthetic tasks."""
    skip_bad_rows: Annotated[bool, IN_WORKLOAD] = False
    """Skip unusable rows instead of rejecting the dataset."""
    made: Annotated[TinyKind, IN_WORKLOAD] = "programs"
    """Kind of synthetic task: `programs` with a bug, or `digits` to correct."""
    num_tasks: Annotated[int, IN_WORKLOAD] = 10
    """Number of synthetic tasks to generate."""
    task_seed: Annotated[int, IN_WORKLOAD] = 0
    """Seed for generating synthetic tasks."""
    backend: Annotated[Literal["local", "apptainer", "docker"], IN_WORKLOAD] = "local"
    """Where commands run; `docker` and `apptainer` use the image specified in each row."""
    container: ContainerCommands = field(default_factory=ContainerCommands)
    max_turns: Annotated[int, MODELLED] = 40
    """Maximum turns, after which the repository is graded."""
    max_prompt_tokens: Annotated[int, MODELLED] = 0
    """End and grade an episode whose next prompt is longer than this; 0 means no limit."""
    stop_reward: Annotated[float, NotSimulated(0)] = 0.0
    """If positive, run the hidden tests after each `test` call, and end the episode once the reward reaches
    this value. It excludes writable `container.folders`, through which an agent could read the tests.
    """
    partial_credit: Annotated[bool, IN_WORKLOAD] = False
    """Reward the fraction of hidden tests with the expected outcome; false requires all."""
    tool_time_limit_s: Annotated[float, NotSimulated()] = 1800.0
    """Total time limit for an episode's tool calls, excluding time spent waiting for a free slot."""
    tests_time_limit_s: Annotated[float, NotSimulated()] = 300.0
    """Time limit of the hidden tests."""
    bare_command: Annotated[str, IN_WORKLOAD] = ""
    """Shell command to run for a turn without a tool call, with {text} replaced by the turn's text; if empty,
    such a turn submits.
    """
    max_turn_tokens: Annotated[int, MODELLED] = 0
    """Token limit per turn; 0 uses `executor.sampling.max_new_tokens`."""
    allowed_characters: Annotated[str, IN_WORKLOAD] = ""
    """Sample only tokens made of these characters; empty allows all."""
    chat: Annotated[bool, IN_WORKLOAD] = True
    """Apply the model's chat template; false sends plain text."""
    sandbox: SandboxConfig = field(
        default_factory=lambda: SandboxConfig(
            time_limit_s=90.0, memory_limit_bytes=1 << 32, max_processes=256, max_concurrent=0
        )
    )
    images_path: Annotated[str, MAY_CHANGE, IN_WORKLOAD] = ""
    """A folder with a SIF file or an unpacked image for each image in the dataset, so that Apptainer needs no
    registry. `python -m executor images` populates it.
    """
    skip_unsolvable: Annotated[bool | None, IN_WORKLOAD] = None
    """Skip rows whose reference fix did not earn a reward of 1 when `images_path` was populated. Null
    means true if there is an `images_path`.
    """
    all_nodes: Annotated[bool, MAY_CHANGE, MODELLED] = False
    """Spread the episodes' commands over all nodes of the job."""
    slots_per_node: Annotated[int, MAY_CHANGE, MODELLED] = 0
    """With `all_nodes`, the maximum concurrent commands per node; 0 means three quarters of the job's cores
    on that node.
    """
    tools: Annotated[Literal["libra", "r2e_gym"], IN_WORKLOAD] = "libra"
    """`libra` offers `shell`, `edit`, `test` and `submit`. `r2e_gym` offers `file_editor`, `search`, `execute_bash`
    and `finish`, for models that were trained with those."""
    system_prompt: Annotated[str, IN_WORKLOAD] = ""
    """A system prompt that replaces Libra's short default."""
    user_prompt: Annotated[str, IN_WORKLOAD] = ISSUE
    """The first user message, with `{issue}` replaced by the task description."""
    describe_tools: Annotated[bool, IN_WORKLOAD] = True
    """Add the tools' definitions to the prompt; switch it off if `system_prompt` describes them."""

    def __post_init__(self) -> None:
        at_least(self, 1, "num_tasks", "max_turns")
        not_negative(self, "max_prompt_tokens", "max_turn_tokens", hint="0 for no bound of its own")
        positive(self, "tool_time_limit_s", "tests_time_limit_s")
        within(self, "[0, 1]", "stop_reward")
        self._check_places()
        self._check_tools()

    def _check_places(self) -> None:
        if self.images_path and self.backend != "apptainer":
            raise ValueError(f"images_path has no effect on backend {self.backend}; set backend: apptainer")
        if self.skip_unsolvable and not self.images_path:
            raise ValueError("skip_unsolvable needs images_path, which records the true fixes' rewards")
        if self.backend == "local" and (self.container.variables or self.container.folders):
            raise ValueError("container.variables and .folders need backend: apptainer or docker")
        if self.backend != "local":
            with_folders(self.container, [os.path.abspath(each) for each in self.sandbox.folders])
        not_negative(self, "slots_per_node", hint="0 follows the cores")
        if self.slots_per_node and not self.all_nodes:
            raise ValueError("slots_per_node needs all_nodes: true; on one host, set sandbox.max_concurrent")

    def _check_tools(self) -> None:
        if ISSUE not in self.user_prompt:
            raise ValueError(f"user_prompt lacks {ISSUE}, so the agent would not see its task; add it")
        for name, tool in (("stop_reward", "test"), ("bare_command", "shell")):
            if getattr(self, name) and self.tools != "libra":
                raise ValueError(f"{name} needs the tool {tool}, which {self.tools} lacks; set tools: libra")


@dataclass(frozen=True, slots=True)
class CodeAgentConfig:
    """Programming tasks with hidden test cases."""

    data_path: Annotated[str, IN_WORKLOAD] = ""
    """A JSON Lines, Parquet, JSON or CSV file, or a folder of them; empty generates synthetic tasks."""
    skip_bad_rows: Annotated[bool, IN_WORKLOAD] = False
    """Skip unusable rows instead of rejecting the dataset."""
    made: Annotated[MadeKind, IN_WORKLOAD] = "functions"
    """Kind of synthetic task: write short `functions`, or fill in missing `characters`."""
    num_tasks: Annotated[int, IN_WORKLOAD] = 10
    """Number of synthetic tasks to generate."""
    task_seed: Annotated[int, IN_WORKLOAD] = 0
    """Seed for generating synthetic tasks."""
    max_turns: Annotated[int, MODELLED] = 5
    """Maximum turns, after which the last submitted program is graded."""
    complete_starter: Annotated[bool, IN_WORKLOAD] = False
    """Treat text outside a tool call or code block as a continuation of the starter code."""
    partial_credit: Annotated[bool, IN_WORKLOAD] = False
    """Reward the fraction of hidden test cases that pass; false requires all to pass."""
    case_time_limit_s: Annotated[float, NotSimulated()] = 10.0
    """Time limit per test case."""
    cases_time_limit_s: Annotated[float, NotSimulated()] = 120.0
    """Time limit for all test cases together."""
    max_turn_tokens: Annotated[int, MODELLED] = 0
    """Token limit per turn; 0 uses `executor.sampling.max_new_tokens`."""
    allowed_characters: Annotated[str, IN_WORKLOAD] = ""
    """Sample only tokens made of these characters; empty allows all."""
    chat: Annotated[bool, IN_WORKLOAD] = True
    """Apply the model's chat template; false sends plain text."""
    sandbox: SandboxConfig = field(default_factory=lambda: SandboxConfig(memory_limit_bytes=1 << 30))
    python_packages: Annotated[bool, IN_WORKLOAD] = False
    """Let programs import installed packages, such as numpy."""

    def __post_init__(self) -> None:
        at_least(self, 1, "num_tasks", "max_turns")
        positive(self, "case_time_limit_s", "cases_time_limit_s")
        not_negative(self, "max_turn_tokens", hint="0 for the experiment's own bound")
