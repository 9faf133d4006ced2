"""The options of `advise` that its errors name."""

from collections.abc import Iterable
from typing import Final

from libra.core._parts import Option, option

GPU: Final = option("gpu")
GPUS: Final = option("gpus")
MODEL: Final = option("model")
LOG: Final = option("log")
WORKLOAD: Final = option("workload")
VERSION: Final = option("framework_version")
RESPONSE_TOKENS: Final = option("mean_response_tokens")
SET: Final = option("set")


def number_of(name: str) -> Option:
    """Return an option with N for its value."""
    return Option(f"{option(name)} N", f"{name}=N")


def setting(names: str | Iterable[str], value: str = "VALUE") -> Option:
    """Return the option that sets these keys or variables of the job."""
    bare = [name.lstrip("-") for name in ([names] if isinstance(names, str) else names)]
    pairs = ", ".join(f"{name!r}: {value}" for name in bare)
    return Option(" ".join(f"--set {name}={value}" for name in bare), f"set={{{pairs}}}")
