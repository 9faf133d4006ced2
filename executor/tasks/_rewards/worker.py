"""Calls a user's reward function on the main thread of its own process. See `_reward_pool`.

Standard library only, and run by path. Its arguments are two file descriptors: a socket for length-prefixed pickles,
and a pipe that the driver never writes to.
"""

import contextlib
import fcntl
import functools
import importlib
import inspect
import itertools
import json
import math
import os
import pickle
import runpy
import socket
import sys
import traceback
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from numbers import Real
from types import FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any, SupportsFloat

HEADER_BYTES = 8
GROUP = "libra group"
"""No parameter can have this name."""
_TEXTS = ("response", "solution_str", "model_output", "predict_str")
_OF_GROUP = inspect.signature(lambda completions, **kwargs: None).parameters
_NO_CODE = SimpleNamespace(co_consts=())
_MOST_REACHED = 100


def framed(value: Any) -> bytes:
    """Return a value as it is sent."""
    data = pickle.dumps(value)
    return len(data).to_bytes(HEADER_BYTES) + data


class GroupCall:
    """One call of a function in TRL's form. given: its arguments, and under `GROUP` the size and `trainer_state`."""

    def __init__(self, function: Callable[..., Any], given: dict[str, Any]) -> None:
        self._size, state = given.pop(GROUP)
        self._metrics: dict[str, list[float]] = {}
        self._columns: dict[str, list[Any]] = {}
        own = {
            "trainer_state": SimpleNamespace(**state),
            "log_metric": self._log_metric,
            "log_extra": self._log_extra,
        }
        self.arguments = accepted(signature_of(function), own) | given

    def _log_metric(self, name: str, value: float) -> None:
        self._metrics.setdefault(str(name), []).append(float(value))

    def _log_extra(self, column: str, values: Iterable[Any]) -> None:
        plain = [each if isinstance(each, str | int | float | None) else str(each) for each in values]
        if len(plain) != self._size:
            raise ValueError(f"log_extra got {len(plain)} values of {column} for {self._size} completions")
        self._columns[str(column)] = json.loads(json.dumps(plain))  # The driver may lack their classes.

    def answer(self, value: Any) -> dict[str, Any] | str:
        """Return `scores` for each completion, `metrics` and `columns`, or why there are none.

        None and NaN mean that the function does not apply, and give no `score`.
        """
        values = list(value) if isinstance(value, Iterable) and not isinstance(value, str | Mapping) else None
        if values is None or len(values) != self._size:
            return (
                f"returned {value!r:.80}, not a list with a reward for each of its {self._size} completions"
            )
        scores = [{} if _is_missing(each) else scores_in(each, {}) for each in values]
        fault = next((each for each in scores if isinstance(each, str)), "")
        return fault or {"scores": scores, "metrics": self._metrics, "columns": self._columns}


def _is_missing(value: Any) -> bool:
    return value is None or (isinstance(value, SupportsFloat) and math.isnan(value))


def accepted(signature: inspect.Signature, offered: Mapping[str, Any]) -> dict[str, Any]:
    """Return those of the offered arguments that a function takes."""
    takes_all = _takes_all(signature.parameters)
    return {key: value for key, value in offered.items() if takes_all or key in signature.parameters}


def scores_in(value: Any, arguments: Mapping[str, Any]) -> dict[str, float] | str:
    """Return the reward as `score` with the other numbers that a function returned, or why there is none."""
    if isinstance(reward := reward_in(value), str):
        return reward
    others = value.items() if isinstance(value, Mapping) else ()
    numbers = {
        str(key): float(each) for key, each in others if isinstance(each, Real) and math.isfinite(each)
    }
    return numbers | {"score": reward}


def reward_in(value: Any) -> float | str:
    """Return the reward in what a function returned, or why there is none."""
    score = value.get("score") if isinstance(value, Mapping) else value
    reward = float(score) if isinstance(score, SupportsFloat) else math.nan
    if math.isfinite(reward):
        return reward
    return f"returned {value!r:.80}, not a finite number or a dict with one as score"


def form_of(names: Collection[str]) -> str:
    """Return the form of a function with these parameters: `group` as in TRL, `response`, or "" for unknown."""
    if "completions" in names:
        return "group"
    if any(name in names for name in _TEXTS):
        return "response"
    return "group" if "prompts" in names or "completion_ids" in names else ""


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """Return the signature without annotations and default values, which another process may be unable to read."""
    parameters = _parameters(function).values()
    return inspect.Signature(
        [
            each.replace(annotation=each.empty, default=each.empty if each.default is each.empty else None)
            for each in parameters
        ]
    )


def in_trls_form(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return the function, marked as TRL's if it takes any keyword and nothing shows that it is."""
    with contextlib.suppress(TypeError, ValueError):  # Its process reports that it has no signature.
        declared = inspect.signature(function).parameters
        if _takes_all(declared) and not form_of(_parameters(function)):
            marked: Any = functools.partial(function)
            marked.__signature__ = inspect.Signature(list(_OF_GROUP.values()))
            return marked
    return function


def _parameters(function: Callable[..., Any]) -> Mapping[str, inspect.Parameter]:
    """Return the parameters to call a function with. A wrapper's may only say `*args, **kwargs`."""
    declared = inspect.signature(function).parameters
    own = _own_parameters(function)
    if form_of(own) not in ("", form_of(declared)):  # It has another form than what `functools.wraps` names.
        return own
    if form_of(declared) or not _takes_all(declared):
        return declared
    passes_on = any(each.kind is each.VAR_POSITIONAL for each in declared.values())
    for inner in itertools.islice(_reached_from(function), _MOST_REACHED):
        parameters = _own_parameters(inner)
        keys = [each for each in getattr(inner, "__code__", _NO_CODE).co_consts if isinstance(each, str)]
        if any(name in keys for name in _TEXTS) and not form_of(parameters):  # It reads `kwargs["response"]`.
            return declared
        if form_of(parameters) and not _takes_all(parameters) and passes_on:
            # The wrapper itself may supply any of them.
            inner_named = {name: _optional(name) for name in parameters}
            return inner_named | {name: _optional(name) for name in declared if _is_named(declared[name])}
        if form := form_of(parameters) or form_of(keys):
            return _OF_GROUP if form == "group" else declared
    return declared


def _own_parameters(function: Callable[..., Any]) -> Mapping[str, inspect.Parameter]:
    try:
        return inspect.signature(function, follow_wrapped=False).parameters
    except (TypeError, ValueError):
        return {}


def _optional(name: str) -> inspect.Parameter:
    return inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=None)


def _is_named(parameter: inspect.Parameter) -> bool:
    return parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)


def _takes_all(parameters: Mapping[str, inspect.Parameter]) -> bool:
    return any(each.kind is each.VAR_KEYWORD for each in parameters.values())


def _reached_from(function: Any) -> Iterator[Any]:
    """Yield a callable and those that it holds or names, nearest first."""
    waiting, seen = deque([function]), dict[int, Any]()
    while waiting:
        value = waiting.popleft()
        if id(value) in seen or isinstance(value, type | ModuleType):
            continue
        seen[id(value)] = value
        if callable(value):
            yield value
        waiting.extend(each for each in _held_by(value) if callable(each) or isinstance(each, list | tuple))


def _held_by(value: Any) -> list[Any]:
    if isinstance(value, list | tuple):
        return [each for each in value[:_MOST_REACHED] if callable(each)]
    if isinstance(value, functools.partial):
        return [value.func, *value.args, *value.keywords.values()]
    if isinstance(value, MethodType):
        return [value.__func__, *getattr(value.__self__, "__dict__", {}).values()]
    if isinstance(value, FunctionType):
        held = [*(value.__defaults__ or ()), *(value.__kwdefaults__ or {}).values()]
        for cell in value.__closure__ or ():
            with contextlib.suppress(ValueError):  # It is empty.
                held.append(cell.cell_contents)
        return [*held, *map(value.__globals__.get, value.__code__.co_names)]
    return [type(value).__call__, *getattr(value, "__dict__", {}).values()]


def _described(error: BaseException) -> str:
    text = str(error).strip().partition("\n")[0][:500]
    frames = [each for each in traceback.extract_tb(error.__traceback__)[1:] if each.filename[:1] != "<"]
    place = f" (at {frames[-1].filename}:{frames[-1].lineno})" if frames else ""
    return f"{type(error).__name__}: {text}{place}".encode("utf-8", "replace").decode()


def _end_with_driver(pipe: int) -> None:
    """When the pipe closes, the kernel ends this process group with SIGIO, even in the middle of a call in C."""
    fcntl.fcntl(pipe, fcntl.F_SETOWN, -os.getpgrp())
    fcntl.fcntl(pipe, fcntl.F_SETFL, os.O_ASYNC)


def _serve(connection: socket.socket) -> None:
    incoming = connection.makefile("rb")

    def receive() -> bytes:
        return incoming.read(int.from_bytes(incoming.read(HEADER_BYTES)))

    sys.path[:], module, source, attribute = pickle.loads(receive())
    try:
        function: Any = getattr(importlib.import_module(module), attribute, None)
        loaded: Any = f"{source} has no function {attribute!r}"
        if callable(function):
            describe = runpy.run_path(os.path.join(os.path.dirname(__file__), "identity.py"))["identity"]
            loaded = signature_of(function), *describe(function)
    except BaseException as error:
        loaded, function = f"importing {source} failed with {_described(error)}", None
    connection.sendall(framed(loaded))
    loop = None
    while data := receive():
        try:
            arguments = pickle.loads(data)
            group = GroupCall(function, arguments) if GROUP in arguments else None
            value = function(**(group.arguments if group else arguments))
            if inspect.isawaitable(value):
                loop = loop or importlib.import_module("asyncio").new_event_loop()
                value = loop.run_until_complete(value)
            answer = group.answer(value) if group else scores_in(value, arguments)
        except BaseException as error:
            answer = _described(error)
        connection.sendall(framed(answer))


if __name__ in ("__main__", "__mp_main__"):  # The second is a process that the reward has spawned.
    runpy.run_path(os.path.join(os.path.dirname(__file__), "../../../libra/system/_usercode/submitted.py"))[
        "redirect_imports"
    ]()
if __name__ == "__main__":
    _end_with_driver(int(sys.argv[2]))
    with (
        socket.socket(fileno=int(sys.argv[1])) as _connection,
        contextlib.suppress(ConnectionError, EOFError),
    ):
        _connection.set_inheritable(False)
        _serve(_connection)
