"""Loads and calls a user's reward function, `package.module:function` or `file.py:function`.

Arguments are passed by name, so a function lists the ones it needs, and verl's `compute_score` fits as it is.
One that names `completions`, or only `completion_ids` or `prompts`, is called as TRL calls it, with a whole group.
A wrapper that takes only `*args, **kwargs` has the form of what it wraps.
The function runs in processes of its own (`_reward_pool`).
"""

import asyncio
import concurrent.futures
import copy
import functools
import inspect
import logging
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from executor.tasks._prompts.tool_calls import without_open_thought, without_thoughts
from executor.tasks._rewards.groups import Completion, Schedule
from executor.tasks._rewards.identity import identity
from executor.tasks._rewards.pool import RewardPool
from executor.tasks._rewards.worker import GROUP, GroupCall, accepted, form_of, scores_in, signature_of
from executor.tasks.environments._deadline import OverdueError, await_in_time
from executor.tasks.environments._faults import INFRASTRUCTURE, kind_of_name
from executor.tasks.environments.base import EnvironmentFailed, Task, describe_error
from executor.tasks.tools.queueing import Slots
from libra.core.errors import UserError
from libra.system._usercode.loading import is_file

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
"""Names in verl's own graders. They are passed only to a function that names them."""
_WRAPPER_FIX: Final = "; a wrapper needs functools.wraps, or the parameters of what it wraps"
"""For a function whose parameters do not show how to call it."""


class RewardFailed(EnvironmentFailed):
    """One call raised, timed out, or did not return a finite number."""

    fault_kind: str = INFRASTRUCTURE
    """The kind of the exception, if the function raised one."""


class RewardFunction:
    """kwargs: further arguments of every call. Raises UserError if the function cannot be loaded or called."""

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
        self._is_trls, self.needs_answer = form_of(names) == "group", False
        if self._is_trls:  # Its other parameters are columns, which each row decides.
            return
        try:
            signature = self._runner.signature
            parameters = signature.parameters
            takes_all = any(each.kind is each.VAR_KEYWORD for each in parameters.values())
            self._wanted = [
                key for key in _ARGUMENTS if (takes_all or key in parameters) and key not in kwargs
            ]
            self._wanted += [key for key in _ALIASES if key in parameters and key not in kwargs]
            signature.bind(**dict.fromkeys(self._wanted), **kwargs)
        except (TypeError, ValueError) as error:
            raise UserError(
                f"reward_function {name}: {error}; its parameters can be {', '.join(_ARGUMENTS)}, "
                "and it must take the keys of reward_kwargs"
            ) from error
        required = {
            key for key, each in parameters.items() if each.default is each.empty and key not in kwargs
        }
        self.needs_answer = bool(required & {"answer", "ground_truth"})

    async def __call__(self, task: Task, text: str) -> float:
        """Return the reward of a response. Raises RewardFailed."""
        if "score" not in (scores := await self._scores(task, text, ())):
            raise RewardFailed(f"reward_function {self._name}, task {task.prompt_id}: returned None")
        return scores["score"]

    async def _scores(self, task: Task, text: str, token_ids: Sequence[int]) -> dict[str, float]:
        """See `scores_in`. A function in TRL's form gets a group of one. Raises RewardFailed."""
        if self._is_trls:
            group = [Completion.of(task, text, token_ids)]
            return (await self._group_scores(task, group, Schedule().state_at(0)))["scores"][0]
        arguments = {key: _ARGUMENTS[_ALIASES.get(key, key)](task, text) for key in self._wanted}
        return await self._answer(task, arguments | self._kwargs, self._timeout_s)

    async def _group_scores(
        self, task: Task, group: Sequence[Completion], state: Mapping[str, Any]
    ) -> dict[str, Any]:
        """See `GroupCall.answer`. Raises RewardFailed."""
        columns = {name: [value] * len(group) for name, value in task.meta["row"].items()}
        offered = columns | {
            "prompts": [each.prompt for each in group],
            "completions": [each.completion for each in group],
            "completion_ids": [list(each.token_ids) for each in group],
        }
        arguments = (
            accepted(self._runner.signature, offered) | self._kwargs | {GROUP: (len(group), dict(state))}
        )
        return await self._answer(task, arguments, self._timeout_s * len(group))

    async def _answer(self, task: Task, arguments: dict[str, Any], limit_s: float) -> dict[str, Any]:
        await self._slots.acquire()
        call = asyncio.create_task(self._call(arguments, limit_s), name="reward function")
        self._calls.add(call)
        call.add_done_callback(self._finished)
        # The call of a dropped trajectory runs to its end: a new process would have to import the file again.
        reward = await asyncio.shield(call)
        if isinstance(reward, str):
            place = self._runner.place
            is_named = not place or Path(place.rpartition(":")[0]).name in self._name or " (at " in reward
            failure = RewardFailed(
                f"reward_function {self._name}, task {task.prompt_id} ({task.text[:40]!r}): {reward}"
                + ("" if is_named else f" (defined at {place})")
                + _WRAPPER_FIX
                * (reward.startswith("TypeError") and not form_of(self._runner.signature.parameters))
            )
            if (raised := reward.partition(": ")[0]).isidentifier():
                failure.fault_kind = kind_of_name(raised)
            raise failure
        return reward

    async def _call(self, arguments: dict[str, Any], limit_s: float) -> dict[str, Any] | str:
        try:
            return await self._runner.call(arguments, limit_s)
        except (OverdueError, TimeoutError):
            each = " for each completion" * self._is_trls
            return f"took more than reward_timeout_s, {self._timeout_s:g} s{each}"
        except Exception as error:
            return describe_error(error)

    def _finished(self, call: asyncio.Task[dict[str, Any] | str]) -> None:
        self._calls.discard(call)
        self._slots.release()

    async def close(self) -> None:
        """End the function's processes. A later call starts them again."""
        for call in self._calls:
            call.cancel()
        await asyncio.gather(*self._calls, return_exceptions=True)
        if isinstance(self._runner, RewardPool):
            await self._runner.close()


class _InThread:
    """Runs a function that no other process can import, such as one from a notebook."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self._function = function
        self.signature = signature_of(function)
        self.digest, self.place = identity(function)

    async def call(self, arguments: dict[str, Any], limit_s: float) -> dict[str, Any] | str:
        # Copied, because all samples of a task share its row.
        copied = {
            key: copy.deepcopy(value) if key in _ARGUMENTS or GROUP in arguments else value
            for key, value in arguments.items()
        }
        group = GroupCall(self._function, copied) if GROUP in copied else None

        async def score() -> dict[str, Any] | str:
            value = await in_daemon_thread(
                functools.partial(self._function, **(group.arguments if group else copied))
            )
            value = await value if inspect.isawaitable(value) else value
            return group.answer(value) if group else scores_in(value, arguments)

        return await await_in_time("a reward function", limit_s, score)


def in_daemon_thread(call: Callable[[], Any]) -> asyncio.Future[Any]:
    """Use a daemon thread: with `asyncio.to_thread`, a call that hangs would keep the driver from exiting."""
    future: concurrent.futures.Future[Any] = concurrent.futures.Future()

    def work() -> None:
        if future.set_running_or_notify_cancel():
            try:
                future.set_result(call())
            except (StopIteration, SystemExit) as error:  # asyncio cannot pass these on.
                future.set_exception(RuntimeError(repr(error)).with_traceback(error.__traceback__))
            except Exception as error:
                future.set_exception(error)

    threading.Thread(target=work, name="reward", daemon=True).start()
    return asyncio.wrap_future(future)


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
        raise UserError(f"reward_function {name}: {error}") from error
