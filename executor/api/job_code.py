"""Pickling of user functions, so that a training job can load them without rerunning the user's script."""

import keyword
import math
import os
from collections.abc import Callable, Iterable, Mapping
from dataclasses import fields
from numbers import Real
from pickle import PicklingError
from typing import Any, Final, cast

from executor.api.trl_objects import plain
from executor.tasks.rewards.worker import in_trls_form
from libra.config.executor.algorithms import Traits
from libra.core.errors import UserError
from libra.usercode.snapshot import identity, pickled

_HEAD: Final = b"import pickle as _pickle\nfrom pathlib import Path as _Path\n\n"


def reward_key(
    reward: Any,
    weights: Any,
    files: dict[str, bytes],
    notes: list[str],
    by_class: bool,
    *,
    as_in_trl: bool = False,
) -> str | dict[str, float]:
    """Pickle the reward functions, and return the value of the job's `reward` config key.

    Args:
        weights: TRL's `reward_weights`.
        files: Receives the generated files, by name.
        notes: Receives messages for the user.
        by_class: Name a callable object after its class, as TRL does.
        as_in_trl: Use TRL's calling convention if a function's signature is ambiguous.
    """
    is_one = isinstance(reward, str) or callable(reward) or not isinstance(reward, Iterable)
    functions: list[Any] = [reward] if is_one else [*cast(Iterable[Any], reward)]
    if not functions:
        raise UserError("reward: is empty; give at least one function")
    factors = _weights(reward, weights, len(functions))
    named: dict[str, float] = {}
    for number, (function, weight) in enumerate(zip(functions, factors, strict=True)):
        if (isinstance(function, str) and ":" not in function) or hasattr(function, "state_dict"):
            raise UserError(
                f"reward: {function if isinstance(function, str) else type(function).__name__} is a reward model or "
                "no function's name; give 'file.py:function', or a function that loads the model and calls it"
            )
        if isinstance(function, str):
            name = os.path.abspath(function) if ".py:" in function else function
            if ".py:" in name and not os.path.isfile(file := name.rpartition(":")[0]):
                raise UserError(f"reward: there is no file {file}; give its path from the current folder")
        elif callable(function):
            unnamed = type(function).__name__.lstrip("_") if by_class else ""
            function = in_trls_form(function) if as_in_trl else function
            name = _store(function, "reward", "job_rewards.py", unnamed, f"reward_{number}", files, notes)
        else:
            raise UserError(f"reward: {function!r:.40} is not a function; give one that scores a response")
        named[name] = named.get(name, 0.0) + weight
    return next(iter(named)) if is_one and weights is None else named


def _weights(reward: Any, weights: Any, count: int) -> list[float]:
    argument = "reward_weights"
    if isinstance(reward, Mapping):
        if weights is not None:
            raise UserError("reward_weights: the mapping of rewards has weights already; leave it out")
        argument, weights = "reward", list(reward.values())
    if weights is None:
        return [1.0] * count
    if not isinstance(weights, list | tuple) or len(weights) != count:
        found = f"has {len(weights)} values" if isinstance(weights, list | tuple) else f"is {weights!r:.40}"
        raise UserError(f"reward_weights: {found}; give a list with one number for each function, so {count}")
    for each in map(plain, weights):
        if not (isinstance(each, Real) and math.isfinite(each)):
            raise UserError(f"{argument}: has the weight {each!r:.40}; give a finite number")
    return [float(each) for each in weights]


def algorithm_key(role: str, function: Callable[..., Any], files: dict[str, bytes], notes: list[str]) -> str:
    """Pickle a custom advantage estimator or loss into `files`, and return its `file:name` reference.

    Args:
        role: Either `advantage` or `loss`.
    """
    key = _store(function, role, "job_algorithm.py", "", f"own_{role}", files, notes)
    files["job_algorithm.py"] += f"# {identity(function)[0]}\n".encode()  # Compared when the run resumes.
    for trait in (each.name for each in fields(Traits) if getattr(function, each.name, False)):
        files["job_algorithm.py"] += (
            f"{key.rpartition(':')[2]}.{trait} = True\n".encode()
        )  # The simulator reads these traits.
    return key


def _store(
    function: Any, role: str, file: str, unnamed: str, spare: str, files: dict[str, bytes], notes: list[str]
) -> str:
    name = getattr(getattr(function, "func", function), "__name__", unnamed)
    if not name.isidentifier() or keyword.iskeyword(name) or f"{name}.pickle" in files:
        name = spare
    try:
        files[f"{name}.pickle"], module = pickled(function)
    except PicklingError as error:
        raise UserError(
            f"{role}: {name} cannot be sent to another process ({error}); create that object inside the "
            "function, or define both at the top level of another file and give 'file.py:function'"
        ) from None
    if module:
        notes.append(f"note: {name} gets a copy of its {module}, which training does not update")
    source = f"{name} = _pickle.loads(_Path(__file__).with_name('{name}.pickle').read_bytes())\n"
    files[file] = files.get(file, _HEAD) + source.encode()
    return f"{file}:{name}"
