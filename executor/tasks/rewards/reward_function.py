"""Loading and calling of a user's reward function, `package.module:function` or `file.py:function`.

Arguments are passed by keyword, so it declares only those it needs, and verl's `compute_score` works unchanged.

Parameter names decide whether a call scores one response or, as in TRL, a whole group. A function gets a
group if it takes `completions`, or takes `completion_ids` or `prompts` but no response. If `**kwargs` hides
the names, as in a wrapper without `functools.wraps`, test calls decide.

The function runs in separate processes, on a main thread and under an importable module name, as in plain Python.
One that no other process can import, such as a notebook's, runs in a thread of the driver instead.
"""

import asyncio
import concurrent.futures
import copy
import functools
import inspect
import logging
import os
import pickle
import re
import shutil
import sys
import tempfile
import threading
import traceback
import weakref
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any, Final, Self

from executor.system.clock import cancel_all
from executor.tasks.environments.base import Task, describe_error
from executor.tasks.environments.deadline import OverdueError, await_in_time
from executor.tasks.environments.faults import STALLED, UNKNOWN, kind_of
from executor.tasks.environments.in_driver import prepare_for_user_code
from executor.tasks.prompts.written_calls import without_open_thought, without_thoughts
from executor.tasks.rewards import worker
from executor.tasks.rewards.groups import Completion, Schedule, trial_group
from executor.tasks.rewards.worker import (
    GIVEN_AS_TRLS,
    GROUP,
    GroupCall,
    accepted,
    form_of,
    hides_form,
    scores_in,
    signature_of,
)
from executor.tasks.tools.queueing import Slots, waiting_for_slot
from executor.tasks.tools.result import CallFailed, EnvironmentFailed
from executor.tasks.workers.channel import WorkerLost
from executor.tasks.workers.pool import StartFailed, WorkerPool, WorkerSpec
from libra.core.errors import Function, Text, UserError
from libra.usercode.loading import is_file, module_name
from libra.usercode.snapshot import identity
from libra.usercode.submitted import as_submitted

_IMPORT_TIMEOUT_S: Final = 900.0
"""The import timeout, which is long because the user's file may load a reward model."""
_MAX_TRACKED_FILES: Final = 256
"""The cap on tracked files, since a reward function may open new files in every call."""

_ARGUMENTS: Final[dict[str, Callable[[Task, str], Any]]] = {
    "response": lambda task, text: without_thoughts(text),
    "answer": lambda task, text: task.meta["answer"],
    "prompt": lambda task, text: task.text,
    "row": lambda task, text: task.meta["row"],
    "solution_str": lambda task, text: without_open_thought(text),
    "ground_truth": lambda task, text: task.meta["answer"],
    "data_source": lambda task, text: task.meta["row"].get("data_source"),
    "extra_info": lambda task, text: task.meta["row"].get("extra_info") or {},
}
_ALIASES: Final = {"model_output": "solution_str", "predict_str": "solution_str"}
"""Parameter names used by verl's graders, passed only to wrappers and functions that declare them."""
_WRAPPER_FIX: Final = "; a wrapper needs functools.wraps, or the parameters of what it wraps"
"""The error hint for a function whose signature does not reveal its calling convention."""
_UNEXPECTED: Final = re.compile(r"TypeError: .*got an unexpected keyword argument '(.+?)'")
"""The pattern that extracts a rejected argument's name, which Python exposes only in the error message."""


class FailedCall(str):
    """The error message of a failed reward function call.

    Attributes:
        raised: The exception's class name, if any.
        has_place: Whether the message includes a source location.
        kind: The failure's category, from `executor.tasks.environments.faults`.
    """

    raised: str
    has_place: bool
    kind: str
    traceback: str

    def __new__(
        cls, text: str, raised: str = "", has_place: bool = False, kind: str = UNKNOWN, traceback: str = ""
    ) -> Self:
        """Create the message string and set its attributes."""
        self = super().__new__(cls, text)
        self.raised, self.has_place, self.kind, self.traceback = raised, has_place, kind, traceback
        return self


class RewardPool:
    """A pool of processes that run the reward function `attribute` from the file or module `source`.

    Attributes:
        digest: The function's code hash.
        place: The `file:line` of its definition, if known.

    Raises:
        EnvironmentFailed: If the function cannot be loaded.
    """

    def __init__(self, source: str, attribute: str) -> None:
        module, folders = self._importable(Path(source).resolve()) if is_file(source) else (source, [])
        greeting = ([*map(os.path.abspath, sys.path), *folders], module, source, attribute)
        argv = (sys.executable, "-P", "-u", worker.__file__)
        spec = WorkerSpec(argv, greeting, f"importing {source}", _IMPORT_TIMEOUT_S)
        self._workers = WorkerPool(spec, waiting_for_slot)
        try:
            parameters, self.digest, self.place = self._workers.start_first()
        except StartFailed as error:
            raise EnvironmentFailed(str(error)) from None
        self.signature = worker.signature_from(parameters)
        self._is_written: dict[str, bool] = {}

    def files_read(self) -> list[str]:
        """Return the user files that the reward function has read but never written."""
        return [path for path, is_written in self._is_written.items() if not is_written]

    def _importable(self, path: Path) -> tuple[str, list[str]]:
        """Return a module name under which any process can import the file, and the folders for `sys.path`.

        Processes that the file spawns import it by name. So if another module already has the file's name,
        this writes a differently named module that executes the file.
        """
        if (name := module_name(str(path))) == path.stem:
            return name, [str(path.parent)]
        folder, source = tempfile.mkdtemp(prefix="libra-reward-"), str(as_submitted(path))
        weakref.finalize(self, shutil.rmtree, folder, ignore_errors=True)
        Path(folder, f"{name}.py").write_text(
            f"__file__ = {str(path)!a}\n"
            f"exec(compile(__import__('pathlib').Path({source!a}).read_bytes(), {source!a}, 'exec'))\n"
        )
        return name, [str(path.parent), folder]

    async def call(self, arguments: dict[str, Any], limit_s: float) -> dict[str, Any] | str:
        """Call the reward function in a worker and return its scores or an error message.

        Raises:
            TimeoutError: If `limit_s` elapses.
            EnvironmentFailed: If the worker exits or cannot start.
        """
        try:
            # The arguments are pickled apart, so that a failure to unpickle them fails only this call.
            answer, read, written = await self._workers.ask(pickle.dumps(arguments), limit_s)
        except WorkerLost as error:
            raise EnvironmentFailed(f"its process ended with status {error.status}") from None
        except StartFailed as error:
            raise EnvironmentFailed(str(error)) from None
        if len(self._is_written) < _MAX_TRACKED_FILES:
            self._is_written = dict.fromkeys(read, False) | self._is_written | dict.fromkeys(written, True)
        return FailedCall(*answer) if isinstance(answer, list) else answer

    async def close(self) -> None:
        """Stop the idle processes. A busy process is killed when its call is cancelled."""
        await self._workers.close()


class RewardFailed(CallFailed):
    """The error for a reward call that raised, timed out or did not return a finite number."""


class RewardFunction:
    """A user's reward function, called with a timeout and a concurrency limit.

    Args:
        kwargs: Extra arguments for every call.

    Raises:
        UserError: If the function cannot be loaded or has an incompatible signature.
    """

    def __init__(
        self, name: str, kwargs: Mapping[str, Any], *, timeout_s: float, max_concurrent: int
    ) -> None:
        self._name = name
        self._runner = _load(name)
        self._kwargs = dict(kwargs)
        self._timeout_s = timeout_s
        self._slots = Slots(max_concurrent)
        self._calls: set[asyncio.Task[dict[str, Any] | str]] = set()
        names = self._runner.signature.parameters.keys() - kwargs.keys()
        self.is_trls, self.needs_answer = form_of(names) == "group", False
        self.is_unsettled = self._hides_form = hides_form(self._runner.signature)
        self._refused: dict[bool, set[str]] = {False: set(), True: set()}
        """The arguments that a wrapped function rejects, keyed by whether the call scores a group."""
        if self.is_trls:  # The other parameters are dataset columns, which depend on the row.
            return
        try:
            signature = self._runner.signature
            parameters = signature.parameters
            self._wanted = [key for key in accepted(signature, _ARGUMENTS) if key not in kwargs]
            is_wrapper = self._hides_form and any(e.kind is e.VAR_POSITIONAL for e in parameters.values())
            self._wanted += [
                key for key in _ALIASES if (is_wrapper or key in parameters) and key not in kwargs
            ]
            signature.bind(**dict.fromkeys(self._wanted), **kwargs)
        except (TypeError, ValueError) as error:
            raise UserError(
                _error_text(name, f": {error}"),
                fix=f"its parameters can be {', '.join(_ARGUMENTS)}, and it must take the keys of reward_kwargs",
            ) from error
        required = {
            key for key, each in parameters.items() if each.default is each.empty and key not in kwargs
        }
        self.needs_answer = bool(required & {"answer", "ground_truth"})

    @property
    def digest(self) -> str:
        """A fingerprint of the function's code and the values that it reads."""
        return self._runner.digest

    def files_read(self) -> list[str]:
        """Return the user files that the function's worker processes have read but never written."""
        return self._runner.files_read() if isinstance(self._runner, RewardPool) else []

    async def settle_form(self, task: Task) -> None:
        """Detect by test calls whether the function scores one response or a TRL-style group, and log which.

        If both work equally well, the function gets one response. However, a function passed as
        `reward_funcs` gets a group unless only single responses work.

        Raises:
            UserError: If neither works, except for a function from `reward_funcs`.
        """
        schedule, is_given_as_trls = Schedule(), self._runner.signature == GIVEN_AS_TRLS
        group = trial_group(task, schedule.group_size)
        of_group = self._group_arguments(task, group, schedule.state_at(0))
        answers = {"group": await self._call(of_group, self._timeout_s * len(group))}
        as_group, as_response = _rate_test_call(answers["group"]), 0
        if not (is_given_as_trls and as_group):
            answers["response"] = await self._call(self._response_arguments(task, ""), self._timeout_s)
            as_response = _rate_test_call(answers["response"])
        opening = UserError(_error_text(self._name, " names neither `response` nor `completions`"))
        if not (as_group or as_response or is_given_as_trls):
            failures = f"with one response ({answers['response']}) and with a group ({answers['group']})"
            raise UserError((opening, f", and fails {failures}{_WRAPPER_FIX}"))
        self.take_form("group" if as_group > as_response or not as_response else "response")
        outcome = "both forms fit a trial" if as_group == as_response > 0 else "it had a trial"
        form = "a group in TRL's form" if self.is_trls else "one response at a time"
        logging.getLogger(__name__).warning(
            "warning: %s; %s, and it gets %s%s", opening, outcome, form, _WRAPPER_FIX
        )

    def take_form(self, form: str) -> None:
        """Set the calling convention to "group" (TRL-style) or "response" (one at a time)."""
        self.is_trls, self.is_unsettled = form == "group", False

    async def scores(self, task: Task, text: str, token_ids: Sequence[int]) -> dict[str, float]:
        """Return one response's `score` and extra metrics, or raise `RewardFailed`.

        A TRL-style function receives a group of one.
        """
        if self.is_unsettled:
            await self.settle_form(task)
        if self.is_trls:
            group = [Completion.of(task, text, token_ids)]
            return (await self.group_scores(task, group, Schedule().state_at(0)))["scores"][0]
        return await self._call_or_raise(task, self._response_arguments(task, text), self._timeout_s)

    async def group_scores(
        self, task: Task, group: Sequence[Completion], state: Mapping[str, Any]
    ) -> dict[str, Any]:
        """Score a group of completions in one call, or raise `RewardFailed`.

        The result has each completion's `scores`, and the `metrics` and `columns` that the function logged.
        `state` is TRL's `trainer_state`.
        """
        return await self._call_or_raise(
            task, self._group_arguments(task, group, state), self._timeout_s * len(group)
        )

    def _response_arguments(self, task: Task, text: str) -> dict[str, Any]:
        return {key: _ARGUMENTS[_ALIASES.get(key, key)](task, text) for key in self._wanted} | self._kwargs

    def _group_arguments(
        self, task: Task, group: Sequence[Completion], state: Mapping[str, Any]
    ) -> dict[str, Any]:
        columns = {name: [value] * len(group) for name, value in task.meta["row"].items()}
        offered = columns | {
            "prompts": [each.prompt for each in group],
            "completions": [each.completion for each in group],
            "completion_ids": [list(each.token_ids) for each in group],
        }
        return accepted(self._runner.signature, offered) | self._kwargs | {GROUP: (len(group), dict(state))}

    async def _call_or_raise(self, task: Task, arguments: dict[str, Any], limit_s: float) -> dict[str, Any]:
        await self._slots.acquire()
        call = asyncio.create_task(self._call(arguments, limit_s), name="reward function")
        self._calls.add(call)
        call.add_done_callback(self._finished)
        # Let the call finish even if its trajectory is dropped: a new process would have to import the file
        # again.
        reward = await asyncio.shield(call)
        if isinstance(reward, str):
            raise self._failure(task, reward if isinstance(reward, FailedCall) else FailedCall(reward))
        return reward

    def _failure(self, task: Task, call: FailedCall) -> RewardFailed:
        place = self._runner.place
        detail = f", task {task.prompt_id} ({task.text[:40]!r}): {call}"
        if place and not call.has_place and Path(place.rpartition(":")[0]).name not in self._name:
            detail += f" (defined at {place})"
        if call.raised == "TypeError" and not form_of(self._runner.signature.parameters):
            detail += _WRAPPER_FIX
        failure = RewardFailed(_error_text(self._name, detail)).of_kind(call.kind)
        failure.traceback = call.traceback
        return failure

    async def _call(self, arguments: dict[str, Any], limit_s: float) -> dict[str, Any] | str:
        """Call the reward function and return its scores or an error message.

        If a wrapper hides the function's signature, the call is retried without any rejected keyword
        arguments.
        """
        known = self._refused[GROUP in arguments]
        left_out = set(known)
        while isinstance(answer := await self._call_once(_without(arguments, left_out), limit_s), str):
            found = _UNEXPECTED.match(answer)
            if not (self._hides_form and found) or found[1] in {*left_out, *self._kwargs}:
                return answer
            left_out.add(found[1])
        known |= left_out  # Only a successful call proves that these arguments were the cause.
        return answer

    async def _call_once(self, arguments: dict[str, Any], limit_s: float) -> dict[str, Any] | str:
        try:
            return await self._runner.call(arguments, limit_s)
        except (OverdueError, TimeoutError):
            each = " for each completion" * self.is_trls
            return FailedCall(f"took more than reward_timeout_s, {self._timeout_s:g} s{each}", kind=STALLED)
        except UserError as error:
            return FailedCall(
                describe_error(error),
                kind=STALLED if isinstance(self._runner, RewardPool) else kind_of(error),
            )
        except Exception as error:
            lines = "".join(traceback.format_exception(error))
            return FailedCall(describe_error(error), type(error).__name__, True, kind_of(error), lines)

    def _finished(self, call: asyncio.Task[dict[str, Any] | str]) -> None:
        self._calls.discard(call)
        self._slots.release()

    async def close(self) -> None:
        """Stop the function's worker processes. A later call restarts them."""
        await cancel_all(self._calls)
        if isinstance(self._runner, RewardPool):
            await self._runner.close()


def _without(arguments: dict[str, Any], names: set[str]) -> dict[str, Any]:
    kept = {key: value for key, value in arguments.items() if key not in names}
    return kept | {GROUP: (*kept[GROUP], *names)} if GROUP in kept else kept


def _rate_test_call(answer: dict[str, Any] | str) -> int:
    """Rate how well a test call's arguments suited the reward function, from 0 to 2.

    The rating is 2 if the call returned a reward. It is 0 for an invalid result, or for a `TypeError` or
    `KeyError`, which suggests a missing argument. It is 1 for any other failure.
    """
    if not isinstance(answer, str):
        return 2
    return int(isinstance(answer, FailedCall) and answer.raised not in ("TypeError", "KeyError"))


class _InThread:
    """A thread-based runner for a function that other processes cannot import, such as one in a notebook."""

    def __init__(self, function: Callable[..., Any]) -> None:
        prepare_for_user_code()
        self._function = function
        self.signature = signature_of(function)
        self.digest, self.place = identity(function)

    async def call(self, arguments: dict[str, Any], limit_s: float) -> dict[str, Any] | str:
        # Copy the arguments, because all samples of a task share the same row.
        copied = {
            key: copy.deepcopy(value) if key in _ARGUMENTS or GROUP in arguments else value
            for key, value in arguments.items()
        }
        group = GroupCall(self._function, copied) if GROUP in copied else None

        async def score() -> dict[str, Any] | str:
            value = await _in_daemon_thread(
                functools.partial(self._function, **(group.arguments if group else copied))
            )
            value = await value if inspect.isawaitable(value) else value
            return group.answer(value) if group else scores_in(value)

        return await await_in_time("a reward function", limit_s, score)


def _in_daemon_thread(call: Callable[[], Any]) -> asyncio.Future[Any]:
    """Run `call` in a daemon thread and return a future for its result.

    With `asyncio.to_thread`, a hung call would prevent the driver from exiting.
    """
    future: concurrent.futures.Future[Any] = concurrent.futures.Future()

    def work() -> None:
        if future.set_running_or_notify_cancel():
            try:
                with closing(asyncio.new_event_loop()) as loop:
                    asyncio.set_event_loop(loop)  # For a function that calls `asyncio.get_event_loop()`.
                    value = call()
                future.set_result(value)
            except (StopIteration, SystemExit) as error:  # asyncio cannot propagate these.
                future.set_exception(RuntimeError(repr(error)).with_traceback(error.__traceback__))
            except Exception as error:
                future.set_exception(error)

    threading.Thread(target=work, name="reward", daemon=True).start()
    return asyncio.wrap_future(future)


def _error_text(name: str, said: str) -> Text:
    return "reward_function ", Function(name), said


def _load(name: str) -> RewardPool | _InThread:
    source, _, attribute = name.rpartition(":")
    if is_file(source) and not Path(source).is_file():
        raise UserError(
            f"reward_function {name}: no such file; give its path relative to the experiment file"
        )
    module = sys.modules.get(source)
    if module and (source == "__main__" or getattr(module, "__spec__", None) is None):
        if not callable(function := getattr(module, attribute, None)):
            raise UserError(f"reward_function {name}: {source} has no function {attribute!r}")
        logging.getLogger(__name__).warning(
            "warning: reward_function %s: no other process can import it, so it runs in a thread, where `signal` and "
            "math-verify fail; move it to a file of its own",
            name,
        )
        return _InThread(function)
    try:
        return RewardPool(source, attribute)
    except EnvironmentFailed as error:
        raise UserError(_error_text(name, f": {error}")) from error
