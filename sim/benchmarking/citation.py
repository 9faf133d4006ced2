"""Text for citing and reproducing a benchmark result."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any, cast

from libra import __version__
from sim.benchmarking import shipped


def citation(suite: str, policy: object, arguments: Mapping[str, Any]) -> list[str]:
    """Return a citation line with the versions, and the `sim.benchmark` call that reproduces the result.

    `suite` is empty for the user's own job.
    """
    what = "benchmark on a job of your own"
    if suite:
        what = f"benchmark {suite}, with the references' results {shipped.digest()}"
    words = [] if policy is None else [_source(policy)]
    words += [f"{name}={_source(value)}" for name, value in arguments.items() if value is not None]
    return [f"Cite as: Libra {__version__}, {what}.", f"To repeat it: sim.benchmark({', '.join(words)})"]


def _source(value: object) -> str:
    """Format a value as Python source, writing classes by name."""
    if isinstance(value, type):
        return value.__name__
    if isinstance(value, Path):
        return repr(str(value))
    if isinstance(value, Mapping):
        items = cast(Mapping[object, object], value).items()
        return "{" + ", ".join(f"{key!r}: {_source(item)}" for key, item in items) + "}"
    if isinstance(value, list):
        return "[" + ", ".join(map(_source, cast(list[object], value))) + "]"
    if isinstance(value, tuple):
        return "(" + "".join(f"{_source(item)}, " for item in cast(tuple[object, ...], value)).rstrip() + ")"
    return repr(value)
