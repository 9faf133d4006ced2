"""The worker script of `RewardPool`, which calls a user's reward function on its main thread. It is run by path."""

import contextlib
import functools
import importlib
import inspect
import math
import os
import pickle
import runpy
import sys
import traceback
from collections.abc import Callable, Collection, Iterable, Mapping
from numbers import Real
from types import SimpleNamespace
from typing import Any, SupportsFloat

GROUP = "libra group"
"""The argument key that marks a group call. It cannot collide with a parameter name."""
_RESPONSE_PARAMETERS = ("response", "solution_str", "model_output", "predict_str")
GIVEN_AS_TRLS = inspect.signature(lambda *args, **given_as_reward_funcs: None)
"""The sentinel signature with which `in_trls_form` marks a reward function as TRL-style."""


class GroupCall:
    """One call to a TRL-style reward function: its arguments, and the values that it logs.

    Args:
        given: The keyword arguments. The extra key `GROUP` maps to a tuple of the group size, TRL's
            `trainer_state` fields and the names of any arguments to omit.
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
        self._columns[str(column)] = plain

    def answer(self, value: Any) -> dict[str, Any] | str:
        """Convert the function's list of rewards to a dict of `scores`, or to an error message.

        The dict also has the `metrics` and `columns` that the function logged. A reward of None or NaN means
        that the function does not apply to that completion, which then gets no `score`.
        """
        values = list(value) if isinstance(value, Iterable) and not isinstance(value, str | Mapping) else None
        if values is None or len(values) != self._size:
            return (
                f"returned {value!r:.80}, not a list with a reward for each of its {self._size} completions"
            )
        scores = [{} if _is_missing(each) else scores_in(each) for each in values]
        fault = next((each for each in scores if isinstance(each, str)), "")
        return fault or {"scores": scores, "metrics": self._metrics, "columns": self._columns}


def _is_missing(value: Any) -> bool:
    return value is None or (isinstance(value, SupportsFloat) and math.isnan(value))


def accepted(signature: inspect.Signature, offered: Mapping[str, Any]) -> dict[str, Any]:
    """Return the subset of `offered` keyword arguments that the signature accepts."""
    takes_all = _takes_all(signature.parameters)
    return {key: value for key, value in offered.items() if takes_all or key in signature.parameters}


def scores_in(value: Any) -> dict[str, float] | str:
    """Convert a reward function's return value to a dict of `score` and other numbers, or an error message."""
    score = value.get("score") if isinstance(value, Mapping) else value
    reward = float(score) if isinstance(score, SupportsFloat) else math.nan
    if not math.isfinite(reward):
        return f"returned {value!r:.80}, not a finite number or a dict with one as score"
    others = value.items() if isinstance(value, Mapping) else ()
    numbers = {
        str(key): float(each) for key, each in others if isinstance(each, Real) and math.isfinite(each)
    }
    return numbers | {"score": reward}


def form_of(names: Collection[str]) -> str:
    """Infer a reward function's calling convention from its parameter names.

    Returns:
        "group" (TRL-style), "response" (one at a time), or "" if unknown.
    """
    if "completions" in names:
        return "group"
    if any(name in names for name in _RESPONSE_PARAMETERS):
        return "response"
    return "group" if "prompts" in names or "completion_ids" in names else ""


def hides_form(signature: inspect.Signature) -> bool:
    """Return whether `**kwargs` hides if a reward function scores one response or a whole group.

    This is typical of a wrapper without `functools.wraps`.
    """
    return _takes_all(signature.parameters) and not form_of(signature.parameters)


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """Return a function's signature without annotations, and with None for every default value."""
    return signature_from(_plain_parameters(function))


def signature_from(parameters: Iterable[tuple[str, Any, bool]]) -> inspect.Signature:
    """Build a signature from each parameter's name, kind and whether it has a default value."""
    return inspect.Signature(
        [
            inspect.Parameter(name, kind, default=None if has_default else inspect.Parameter.empty)
            for name, kind, has_default in parameters
        ]
    )


def _plain_parameters(function: Callable[..., Any]) -> list[tuple[str, int, bool]]:
    return [(name, each.kind, each.default is not each.empty) for name, each in _parameters(function).items()]


def in_trls_form(function: Callable[..., Any]) -> Callable[..., Any]:
    """Mark a reward function as scoring whole groups, as in TRL, if `**kwargs` hides its parameters.

    The mark is a special signature on a wrapper. Other functions are returned unchanged.
    """
    with contextlib.suppress(TypeError, ValueError):  # The worker process reports a missing signature.
        if hides_form(signature_of(function)):
            marked: Any = functools.partial(function)
            marked.__signature__ = GIVEN_AS_TRLS
            return marked
    return function


def _parameters(function: Callable[..., Any]) -> Mapping[str, inspect.Parameter]:
    """Return a reward function's parameters, following `functools.wraps`.

    The wrapper's own parameters win if they disagree on whether a call scores one response or a group.
    """
    from libra.core.signatures import plain_signature  # A worker finds Libra only at the end of this file.

    declared = plain_signature(function).parameters
    try:
        own = plain_signature(function, follow_wrapped=False).parameters
    except (TypeError, ValueError):
        return declared
    return declared if form_of(own) in ("", form_of(declared)) else own


def _takes_all(parameters: Mapping[str, inspect.Parameter]) -> bool:
    return any(each.kind is each.VAR_KEYWORD for each in parameters.values())


def _describe_error(error: BaseException) -> str:
    text = str(error).strip().partition("\n")[0][:500]
    return f"{type(error).__name__}: {text}{_error_location(error)}".encode("utf-8", "replace").decode()


def _error_location(error: BaseException) -> str:
    frames = [each for each in traceback.extract_tb(error.__traceback__)[1:] if each.filename[:1] != "<"]
    return f" (at {frames[-1].filename}:{frames[-1].lineno})" if frames else ""


class _Server:
    def __init__(self, main_loop: Callable[[], Any]) -> None:
        from libra.usercode.reads import watching_reads
        from libra.usercode.snapshot import identity

        self._watching_reads, self._identity = watching_reads, identity
        self._kind_of = _run_file("environments/faults.py")["kind_of"]
        self._function: Any = None
        self._main_loop = main_loop

    def load(self, greeting: tuple[list[str], str, str, str]) -> tuple[Any, ...] | str:
        """Import the function, and return its parameters, code hash and location, or an error message."""
        sys.path[:], module, source, attribute = greeting
        try:
            self._function = getattr(importlib.import_module(module), attribute, None)
            if not callable(self._function):
                return f"{source} has no function {attribute!r}"
            return _plain_parameters(self._function), *self._identity(self._function)
        except BaseException as error:
            return f"importing {source} failed with {_describe_error(error)}"

    def call(self, pickled_arguments: bytes) -> tuple[Any, list[str], list[str]]:
        """Call the function, and return its scores or failure, and the files that it read and wrote."""
        with self._watching_reads() as reads:
            try:
                arguments = pickle.loads(pickled_arguments)
                group = GroupCall(self._function, arguments) if GROUP in arguments else None
                value = self._function(**(group.arguments if group else arguments))
                if inspect.isawaitable(value):
                    value = self._main_loop().run_until_complete(value)
                answer = group.answer(value) if group else scores_in(value)
            except BaseException as error:
                how = self._kind_of(error), "".join(traceback.format_exception(error))
                answer = _describe_error(error), type(error).__name__, bool(_error_location(error)), *how
        return answer, reads.files(), list(reads.written)


def _run_file(path_in_tasks: str) -> dict[str, Any]:
    return runpy.run_path(os.path.normpath(f"{__file__}/../../{path_in_tasks}"))


if __name__ in ("__main__", "__mp_main__"):  # `__mp_main__` is a process spawned by the reward function.
    sys.path.insert(0, os.path.normpath(f"{__file__}/../../../.."))
    # In a submitted job, this redirects imports to the job's copy of the code.
    importlib.import_module("libra")
    del sys.path[0]
    _defaults = _run_file("workers/python_defaults.py")
    _defaults["apply"]()
    if __name__ == "__main__":
        _server = _Server(_defaults["main_loop"])
        _run_file("workers/frames.py")["serve"](_server.load, _server.call)
