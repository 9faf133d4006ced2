"""Calls a user's reward function on the main thread of its own process. See `pool`.

It is run by path. Its arguments are two file descriptors: a socket for length-prefixed pickles,
and a pipe that the driver never writes to.
"""

import contextlib
import fcntl
import functools
import importlib
import inspect
import json
import math
import os
import pickle
import socket
import sys
import traceback
from collections.abc import Callable, Collection, Iterable, Mapping
from numbers import Real
from types import SimpleNamespace
from typing import Any, SupportsFloat

HEADER_BYTES = 8
GROUP = "libra group"
"""No parameter can have this name."""
_TEXTS = ("response", "solution_str", "model_output", "predict_str")
GIVEN_AS_TRLS = inspect.signature(lambda *args, **given_as_reward_funcs: None)
"""The signature that `in_trls_form` marks a function with."""


def framed(value: Any) -> bytes:
    """Return a value as it is sent."""
    data = pickle.dumps(value)
    return len(data).to_bytes(HEADER_BYTES) + data


class GroupCall:
    """One call of a function in TRL's form.

    given: its arguments, and under `GROUP` the size, `trainer_state` and the names of any arguments to leave out.
    """

    def __init__(self, function: Callable[..., Any], given: dict[str, Any]) -> None:
        self._size, state, *left_out = given.pop(GROUP)
        self._metrics: dict[str, list[float]] = {}
        self._columns: dict[str, list[Any]] = {}
        own = {
            "trainer_state": SimpleNamespace(**state),
            "log_metric": self._log_metric,
            "log_extra": self._log_extra,
        }
        own = {name: value for name, value in own.items() if name not in left_out}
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


def hides_form(signature: inspect.Signature) -> bool:
    """Return whether a function takes any keyword and names none that shows its form, as a bare wrapper does."""
    return _takes_all(signature.parameters) and not form_of(signature.parameters)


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
        if hides_form(signature_of(function)):
            marked: Any = functools.partial(function)
            marked.__signature__ = GIVEN_AS_TRLS
            return marked
    return function


def _parameters(function: Callable[..., Any]) -> Mapping[str, inspect.Parameter]:
    """Return the parameters of what `functools.wraps` names, unless the wrapper's own show another form."""
    declared, own = inspect.signature(function).parameters, _own_parameters(function)
    return declared if form_of(own) in ("", form_of(declared)) else own


def _own_parameters(function: Callable[..., Any]) -> Mapping[str, inspect.Parameter]:
    try:
        return inspect.signature(function, follow_wrapped=False).parameters
    except (TypeError, ValueError):
        return {}


def _takes_all(parameters: Mapping[str, inspect.Parameter]) -> bool:
    return any(each.kind is each.VAR_KEYWORD for each in parameters.values())


def _described(error: BaseException) -> str:
    text = str(error).strip().partition("\n")[0][:500]
    return f"{type(error).__name__}: {text}{_place(error)}".encode("utf-8", "replace").decode()


def _place(error: BaseException) -> str:
    frames = [each for each in traceback.extract_tb(error.__traceback__)[1:] if each.filename[:1] != "<"]
    return f" (at {frames[-1].filename}:{frames[-1].lineno})" if frames else ""


def _end_with_driver(pipe: int) -> None:
    """When the pipe closes, the kernel ends this process group with SIGIO, even in the middle of a call in C."""
    fcntl.fcntl(pipe, fcntl.F_SETOWN, -os.getpgrp())
    fcntl.fcntl(pipe, fcntl.F_SETFL, os.O_ASYNC)


def _serve(connection: socket.socket) -> None:
    from libra.system._usercode.reads import watching_reads
    from libra.system._usercode.snapshot import identity

    incoming = connection.makefile("rb")

    def receive() -> bytes:
        return incoming.read(int.from_bytes(incoming.read(HEADER_BYTES)))

    sys.path[:], module, source, attribute = pickle.loads(receive())
    try:
        function: Any = getattr(importlib.import_module(module), attribute, None)
        loaded: Any = f"{source} has no function {attribute!r}"
        if callable(function):
            loaded = signature_of(function), *identity(function)
    except BaseException as error:
        loaded, function = f"importing {source} failed with {_described(error)}", None
    connection.sendall(framed(loaded))
    loop = None
    while data := receive():
        with watching_reads() as reads:
            try:
                arguments = pickle.loads(data)
                group = GroupCall(function, arguments) if GROUP in arguments else None
                value = function(**(group.arguments if group else arguments))
                if inspect.isawaitable(value):
                    loop = loop or importlib.import_module("asyncio").new_event_loop()
                    value = loop.run_until_complete(value)
                answer = group.answer(value) if group else scores_in(value, arguments)
            except BaseException as error:
                answer = _described(error), type(error).__name__, bool(_place(error))
        connection.sendall(framed((answer, reads.files(), reads.written)))


if __name__ in ("__main__", "__mp_main__"):  # The second is a process that the reward has spawned.
    sys.path.insert(0, os.path.normpath(f"{__file__}/../../../.."))
    importlib.import_module("libra")  # In a submitted job, this makes imports read the job's copies.
    del sys.path[0]
if __name__ == "__main__":
    _end_with_driver(int(sys.argv[2]))
    with (
        socket.socket(fileno=int(sys.argv[1])) as _connection,
        contextlib.suppress(ConnectionError, EOFError),
    ):
        _connection.set_inheritable(False)
        _serve(_connection)
