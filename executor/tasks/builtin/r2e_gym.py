"""Repair of a repository, after R2E-Gym: the agent reads, edits and tests, and hidden tests decide.

An episode has a copy of the repository to itself (`executor.tasks.repos`). Its turns call `shell`, `edit`, `test` and
`submit`; a turn that calls nothing submits, too, and so does the last one after its call. The reward is 1 where the
hidden tests end as the data set says, 0 otherwise.

Guarantees: whatever an agent runs is contained by the sandbox or the container, and what comes of it is a result. An
episode whose repository cannot be had, or whose tests do not start on the untouched repository either, is dropped and
disturbs no other.
"""

import asyncio
import contextlib
import json
import shlex
import weakref
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import takewhile
from pathlib import Path
from typing import Final, Literal

import numpy as np

from executor.tasks._prompts.actions import ActionReader, action_end
from executor.tasks._prompts.tool_calls import (
    HALF_CALL,
    Call,
    Parameter,
    Tool,
    closing_tags,
    in_order,
    read_calls,
    tool_messages,
    unfinished_thought,
)
from executor.tasks.environments._endings import graded
from executor.tasks.environments._lifetime import IS_TRIAL
from executor.tasks.environments.base import (
    End,
    Message,
    Observation,
    ParsedCall,
    StepOutcome,
    Task,
    TurnRules,
)
from executor.tasks.repos._starting import have_started, last_words, wait_for_the_repair
from executor.tasks.repos.containers import ContainerCommands, ContainerPlace, ContainerRuntime
from executor.tasks.repos.outcomes import credit, read_outcomes
from executor.tasks.repos.places import LocalPlace, Place
from executor.tasks.repos.tasks import RepairTask, load_tasks
from executor.tasks.repos.tiny import TinyKind, tiny_tasks
from executor.tasks.tools import edit_file
from executor.tasks.tools.result import EnvironmentFailed, ToolResult
from executor.tasks.tools.sandbox import Sandbox, SandboxConfig
from executor.tasks.tools.workspace import Workspaces
from libra.core._endings import Ending
from libra.core.errors import UserError
from libra.core.ids import ToolStatus

_PLAIN: Final = (
    "Call a tool in each turn: <shell>command</shell>, <test></test>, <submit></submit>, or "
    '<tool_call>{"name": "edit", "arguments": {"path": "...", "old": "...", "new": "..."}}</tool_call>.'
)
"""Said to a model without a chat template."""
TOOLS: Final = (
    Tool("shell", "Run a command in the repository's folder.", {"command": Parameter("for /bin/sh")}),
    Tool(
        "edit",
        "Replace a passage of a file.",
        {
            "path": Parameter("of the file, from the repository's folder"),
            "old": Parameter("the passage, which must stand there once; empty to make a new file"),
            "new": Parameter("what to put in its place"),
        },
    ),
    Tool("test", "Run the repository's tests.", {"which": Parameter("empty for all", required=False)}),
    Tool(
        "submit",
        "Say that the repository is repaired.",
        {"summary": Parameter("of the repair", required=False)},
    ),
)
_SYSTEM: Final = (
    "You repair a software repository. Find out what is wrong with the tools, change the files, and test the change. "
    "Then submit. Hidden tests will judge the result."
)
_NUM_IMAGES_TRIED: Final = 3
_EDIT: Final = f"exec python3 -I -S -c {shlex.quote(Path(edit_file.__file__).read_text(encoding='utf-8'))}"


@dataclass(frozen=True, slots=True)
class R2EGymConfig:
    """Repository repair with hidden tests."""

    data_path: str = ""
    """A JSON Lines, Parquet, JSON or CSV file, or a folder of them; empty generates synthetic tasks."""
    skip_bad_rows: bool = False
    """Skip unusable rows instead of refusing the data set."""
    made: TinyKind = "programs"
    """Kind of synthetic task: `programs` with a bug, or `digits` to correct."""
    num_tasks: int = 10
    """Number of synthetic tasks to generate."""
    task_seed: int = 0
    """Seed for generating synthetic tasks."""
    backend: Literal["local", "apptainer", "docker"] = "local"
    """Where commands run; `docker` and `apptainer` take the image that a row names."""
    container: ContainerCommands = field(default_factory=ContainerCommands)
    max_turns: int = 4
    """Maximum turns, after which the repository is graded."""
    max_prompt_tokens: int = 0
    """End and grade an episode whose next prompt is longer than this; 0 means no limit."""
    stop_reward: float = 0.0
    """Also run hidden tests after each `test` call, and end the episode at this reward; 0 disables that."""
    partial_credit: bool = False
    """Reward the share of hidden tests with the expected outcome; false requires all."""
    tool_time_limit_s: float = 1800.0
    """Time limit for all tool calls of an episode together, without their waits for a free slot."""
    tests_time_limit_s: float = 300.0
    """Time limit of the hidden tests."""
    bare_command: str = ""
    """Shell command for a turn without a tool call, with {text} for the turn; empty submits."""
    max_turn_tokens: int = 0
    """Token limit per turn; 0 uses `executor.sampling.max_new_tokens`."""
    allowed_characters: str = ""
    """Sample only tokens made of these characters; empty allows all."""
    chat: bool = True
    """Apply the model's chat template; false sends plain text."""
    sandbox: SandboxConfig = field(
        default_factory=lambda: SandboxConfig(
            time_limit_s=90.0, memory_limit_bytes=1 << 32, max_processes=256
        )
    )

    def __post_init__(self) -> None:
        for name in ("num_tasks", "max_turns"):
            if getattr(self, name) < 1:
                raise ValueError(f"{name} must be at least 1, got {getattr(self, name)}")
        for name in ("max_prompt_tokens", "max_turn_tokens"):
            if getattr(self, name) < 0:
                raise ValueError(
                    f"{name} must not be negative (0 for no bound of its own), got {getattr(self, name)}"
                )
        for name in ("tool_time_limit_s", "tests_time_limit_s"):
            if not getattr(self, name) > 0:
                raise ValueError(f"{name} must be positive, got {getattr(self, name)}")
        if not 0 <= self.stop_reward <= 1:
            raise ValueError(f"stop_reward must lie in [0, 1], got {self.stop_reward}")
        if self.backend != "local" and not self.data_path:
            raise ValueError(f"data_path is missing: {self.backend} runs the images that a data set names")


class R2EGym:
    """The environment. See the module."""

    def __init__(self, config: R2EGymConfig) -> None:
        self.config = config
        self._sandbox = Sandbox(config.sandbox)
        self._workspaces = Workspaces()
        self._places: weakref.WeakSet[Place] = weakref.WeakSet()
        self._runtime: ContainerRuntime | None = None
        if config.backend != "local":
            self._runtime = ContainerRuntime(config.backend, config.container, config.sandbox)
        if config.data_path:
            loaded = load_tasks(
                config.data_path, in_container=self._runtime is not None, skip_bad_rows=config.skip_bad_rows
            )
            self._repairs, self._about = loaded.items, loaded.summary
        else:
            self._repairs = tiny_tasks(config.made, config.num_tasks, config.task_seed)
            self._about = f"{config.num_tasks} repositories made here ({config.made})"
        self._tasks = tuple(Task(i, repair.issue) for i, repair in enumerate(self._repairs))

    @property
    def tasks(self) -> Sequence[Task]:
        """The issues, in the order of the data set."""
        return self._tasks

    @property
    def turn_rules(self) -> TurnRules:
        """See `R2EGymConfig`."""
        config = self.config
        stop = () if config.chat else (*closing_tags(TOOLS), "</tool_call>")
        return TurnRules(config.max_turn_tokens, config.allowed_characters, config.max_prompt_tokens, stop)

    async def preflight(self) -> Sequence[str]:
        """See `Prepared`: counts of the data, and what contains the commands."""
        apart = await (self._runtime.preflight() if self._runtime else self._sandbox.isolation())
        if self._runtime:
            await self._try_images(self._runtime)
        return self._about, f"commands run in {apart}"

    async def _try_images(self, runtime: ContainerRuntime) -> None:
        """Raise UserError unless one of the first images starts and has hidden tests."""
        problems: list[str] = []
        for image in list(dict.fromkeys(repair.image for repair in self._repairs))[:_NUM_IMAGES_TRIED]:
            place = ContainerPlace(runtime, image)
            try:
                problems.append(await place.open())
            except EnvironmentFailed as error:
                problems.append(str(error))
            finally:
                place.close()
            if not problems[-1]:
                return
        raise UserError(
            f"{problems[0]}; check docker_image in the data, and that {runtime.backend} can start it on this "
            "machine",
            key="workload.environment.backend",
        )

    async def close(self) -> None:
        """See `Closing`: nothing of any episode is left."""
        if self._runtime is not None:
            await self._runtime.close()
        for place in list(self._places):
            await asyncio.to_thread(place.close)
        await asyncio.to_thread(self._workspaces.close)
        if self._runtime is not None:
            self._runtime.reaper.close()

    def reset(self, task: Task, rng: np.random.Generator) -> "RepairEpisode":
        """See `Environment`."""
        repair = self._repairs[task.prompt_id]
        if self._runtime is not None and not IS_TRIAL.get():
            self._runtime.fetch_ahead(repair.image)
        return RepairEpisode(self.config, repair, partial(self._place, repair))

    def _place(self, repair: RepairTask) -> Place:
        if self._runtime is not None:
            place: Place = ContainerPlace(self._runtime, repair.image)
        else:
            assert repair.repository is not None
            tests = repair.tests.folder if repair.tests else None
            hidden = (tests,) if tests else ()
            place = LocalPlace(self._sandbox, self._workspaces.new(), repair.repository, hidden)
        self._places.add(place)
        return place


class _NoVerdictError(EnvironmentFailed):
    """The hidden tests of a task cannot run."""


class RepairEpisode(ActionReader):
    """One repair under way. Its place is made at the first call, unless it was started ahead."""

    def __init__(self, config: R2EGymConfig, repair: RepairTask, make_place: Callable[[], Place]) -> None:
        self._config = config
        self._repair = repair
        self._make_place = make_place
        self._place: Place | None = None
        self._num_turns = 0
        self._used_s = 0.0
        self._reward = 0.0
        self._submits = self._has_called = False
        self._fault = ""
        self.needs_tags = not config.bare_command

    @property
    def first_prompt(self) -> Observation:
        """See `EnvironmentEpisode`."""
        issue = self._repair.issue
        if self._config.chat:
            tools = tuple(tool.schema for tool in TOOLS)
            return Observation(messages=(Message("system", _SYSTEM), Message("user", issue)), tools=tools)
        return Observation(
            text=f"{issue}\n" if self._config.bare_command else f"{_SYSTEM} {_PLAIN}\n\n{issue}\n\n"
        )

    def action_end(self, turn_text: str) -> int:
        """See `ActionReader`."""
        return action_end(turn_text, [tool.name for tool in TOOLS])

    def step(self, turn_text: str, turn_token_ids: Sequence[int]) -> StepOutcome:
        """See `EnvironmentEpisode`."""
        return self.step_parsed(turn_text, None)

    def step_parsed(self, turn_text: str, parsed: ParsedCall | None) -> StepOutcome:
        """See `TakesParsedCalls`."""
        self._num_turns += 1
        calls = read_calls(turn_text, TOOLS, parsed, is_cut_off=self.is_cut_off)
        if not calls and (cut_off := unfinished_thought(turn_text)):
            calls = [cut_off]
        elif not calls and self._config.bare_command and turn_text.strip():
            command = self._config.bare_command.replace("{text}", shlex.quote(turn_text))
            calls = [HALF_CALL if self.is_cut_off else Call("shell", {"command": command})]
        before_submit = list(takewhile(lambda call: call.name != "submit", calls))
        self._submits = len(before_submit) < len(calls)
        return in_order(before_submit, self._call) if before_submit else End(score=self._score)

    def observe(self, result: ToolResult) -> Observation | End:
        """See `EnvironmentEpisode`."""
        if self._fault:
            raise EnvironmentFailed(self._fault)
        config = self._config
        if self._submits or 0 < config.stop_reward <= self._reward:
            return End(score=self._score, reason=Ending.ANSWER)
        if self._used_s >= config.tool_time_limit_s:
            return End(score=self._score, reason=Ending.TIME)
        if self._num_turns >= config.max_turns:
            return End(score=self._score, reason=Ending.TURNS)
        if config.chat:
            return tool_messages(result)
        return Observation(text=f"\n{result.payload.rstrip()}\n")

    async def start_sandbox(self) -> None:
        """Make the container or folder ahead of the first call."""
        self._place = await self._open()

    async def close(self) -> None:
        """Remove the container or folder of an episode that was not scored."""
        place, self._place = self._place, None
        if place is not None:
            await asyncio.to_thread(place.close)

    async def _call(self, call: Call) -> ToolResult:
        clock = asyncio.get_running_loop().time
        called_s, self._has_called = clock(), True
        try:
            place = self._place = self._place or await self._open()
            begun_s = clock()
            result = await self._carry_out(place, call)
            self._used_s += clock() - begun_s - result.waited_s
            if call.name == "test" and self._config.stop_reward > 0:
                with contextlib.suppress(_NoVerdictError):  # The final grading reports it.
                    self._reward = await self._judge(place)
        except asyncio.CancelledError:
            if self._place is None:
                self._fault = "the repository was not ready within executor.tool_timeout_s; raise that"
            raise
        return replace(result, latency_s=clock() - called_s)

    async def _open(self) -> Place:
        place = self._make_place()
        try:
            if problem := await place.open():
                raise EnvironmentFailed(problem)
        except BaseException:
            await asyncio.shield(asyncio.to_thread(place.close))
            raise
        return place

    async def _carry_out(self, place: Place, call: Call) -> ToolResult:
        given = call.arguments
        left_s = max(1.0, self._config.tool_time_limit_s - self._used_s)
        limit_s = min(self._config.sandbox.time_limit_s, left_s)
        if call.name == "edit":
            stdin = json.dumps([given["path"], given["old"], given["new"]]).encode()
            return await place.run(_EDIT, stdin=stdin, time_limit_s=limit_s)
        if call.name == "test":
            command = f"{self._repair.test_command} {given.get('which', '')}"
            return await place.run(command, time_limit_s=limit_s)
        return await place.run(given["command"], time_limit_s=limit_s)

    async def _score(self) -> float:
        if self._place is None or not self._has_called:  # nothing was changed
            return 0.0
        place, self._place = self._place, None
        try:
            enough = self._config.stop_reward > 0 and self._reward >= self._config.stop_reward
            return self._reward if enough else await self._judge(place)
        finally:
            await asyncio.shield(asyncio.to_thread(place.close))

    async def _judge(self, place: Place) -> float:
        """Return the reward. Raises EnvironmentFailed if the hidden tests cannot run, whatever the agent did."""
        result, expected = await self._test(place), self._repair.expected
        self._used_s += result.latency_s - result.waited_s
        reward = credit(read_outcomes(result.payload), expected, partial=self._config.partial_credit)
        if result.status is ToolStatus.TIMEOUT:
            return graded(reward, Ending.GRADER_TIMEOUT)
        if have_started(result.payload, expected):
            return reward
        # This is tried anew each time, because the machine may have broken since the last episode.
        untouched = await self._test_untouched()
        if untouched.status is ToolStatus.TIMEOUT or have_started(untouched.payload, expected):
            return graded(reward, Ending.BROKE_GRADER)
        if wait_for_the_repair(untouched.payload):
            return reward
        raise _NoVerdictError(
            "the hidden tests report none of the expected tests, even on the untouched repository, so check "
            f"hidden_test_command and what it needs; they said: {last_words(untouched.payload)}"
        )

    async def _test(self, place: Place) -> ToolResult:
        repair = self._repair
        return await place.test(repair.tests, repair.hidden_test_command, self._config.tests_time_limit_s)

    async def _test_untouched(self) -> ToolResult:
        place = await self._open()
        try:
            return await self._test(place)
        finally:
            await asyncio.shield(asyncio.to_thread(place.close))
