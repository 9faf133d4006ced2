"""The `libra advise` options that error messages refer to."""

from collections.abc import Iterable
from typing import Final

from libra.core.errors import Option, option

GPU: Final = option("gpu")
GPUS: Final = option("gpus")
MODEL: Final = option("model")
LOG: Final = option("log")
WORKLOAD: Final = option("workload")
VERSION: Final = option("framework_version")
RESPONSE_TOKENS: Final = option("mean_response_tokens")
SET: Final = option("set")


def number_of(name: str) -> Option:
    """Format an option with the placeholder value N, for use in an error message."""
    return Option(f"{option(name)} N", f"{name}=N")


def setting(names: str | Iterable[str], value: str = "VALUE") -> Option:
    """Format a `--set NAME=VALUE` option for each of `names`, for use in an error message."""
    bare = [name.lstrip("-") for name in ([names] if isinstance(names, str) else names)]
    pairs = ", ".join(f"{name!r}: {value}" for name in bare)
    return Option(" ".join(f"--set {name}={value}" for name in bare), f"set={{{pairs}}}")
