"""Loads and calls a user's reward function, `package.module:function` or `file.py:function`.

Arguments are passed by name, so a function lists the ones it needs, and verl's `compute_score` fits as it is.
"""

import asyncio
import concurrent.futures
import copy
import functools
import importlib
import importlib.util
import inspect
import math
import sys
import threading
import zlib
from collections.abc import Callable, Mapping
from pathlib import Path
from types import ModuleType
from typing import Any, Final, SupportsFloat

from executor.environments.base import EnvironmentFailed, Task, describe_error
from executor.environments.tool_calls import without_open_thought, without_thoughts
from executor.tools.queueing import Slots
from libra.errors import UserError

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


class RewardFailed(EnvironmentFailed):
    """One call raised, timed out, or did not return a finite number."""


class RewardFunction:
    """kwargs: further arguments of every call. Raises UserError if the function cannot be loaded or called."""

    def __init__(
        self, name: str, kwargs: Mapping[str, Any], *, timeout_s: float, max_concurrent: int
    ) -> None:
        self._name = name
        self._function = _load(name)
        self._kwargs = dict(kwargs)
        self._timeout_s = timeout_s
        self._slots = Slots(max_concurrent)
        try:
            signature = inspect.signature(self._function)
            parameters = signature.parameters
            takes_all = any(each.kind is each.VAR_KEYWORD for each in parameters.values())
            self._wanted = [
                key for key in _ARGUMENTS if (takes_all or key in parameters) and key not in kwargs
            ]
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
        # Copied, because all samples of a task share its row.
        arguments = copy.deepcopy({key: _ARGUMENTS[key](task, text) for key in self._wanted})
        place = f"reward_function {self._name}, task {task.prompt_id} ({task.text[:40]!r})"
        async with self._slots:
            deadline = asyncio.timeout(self._timeout_s)
            try:
                async with deadline:
                    value = await in_daemon_thread(
                        functools.partial(self._function, **arguments, **self._kwargs)
                    )
                    if inspect.isawaitable(value):
                        value = await value
                score = value.get("score") if isinstance(value, Mapping) else value
                reward = float(score) if isinstance(score, SupportsFloat) else math.nan
            except (Exception, SystemExit) as error:
                late = f"took more than reward_timeout_s, {self._timeout_s:g} s"
                raise RewardFailed(
                    f"{place}: {late if deadline.expired() else describe_error(error)}"
                ) from error
        if not math.isfinite(reward):
            raise RewardFailed(
                f"{place}: returned {value!r:.80}, not a finite number or a dict with one as score"
            )
        return reward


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


def _load(name: str) -> Callable[..., Any]:
    source, _, attribute = name.rpartition(":")
    is_file = source.endswith(".py")
    if is_file and not Path(source).is_file():
        raise UserError(
            f"reward_function {name}: no such file; give its path relative to the experiment file"
        )
    try:
        module = _import_file(Path(source).resolve()) if is_file else importlib.import_module(source)
    except (Exception, SystemExit) as error:
        raise UserError(
            f"reward_function {name}: importing {source} failed with {describe_error(error)}"
        ) from error
    function = getattr(module, attribute, None)
    if not callable(function):
        raise UserError(f"reward_function {name}: {source} has no function {attribute!r}")
    return function


@functools.cache
def _import_file(path: Path) -> ModuleType:
    """Import it once for training and evaluation. It may import the files next to it."""
    spec = importlib.util.spec_from_file_location(f"libra_reward_{zlib.crc32(bytes(path))}", path)
    assert spec is not None
    assert spec.loader is not None
    module = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
    sys.path.append(str(path.parent))
    spec.loader.exec_module(module)
    return module
