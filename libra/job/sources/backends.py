# pyright: standard
"""Parsing of the Python API's `backend=` argument, which selects where a sweep or training run executes."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, TypeAlias

from libra.core.errors import UserError
from libra.job.sources.arguments import plain

BackendName: TypeAlias = str | Mapping[str, Any]
"""Either `local`, `slurm` or `ray`, or a mapping with one of these as `kind` plus its settings."""


@dataclass(frozen=True, slots=True)
class ChosenBackend:
    """A validated choice of execution backend: local, Slurm or Ray.

    Attributes:
        overrides: Values for the experiment's `slurm:` section, by dotted key.
        address: The Ray cluster's address.
    """

    kind: str
    overrides: Mapping[str, Any]
    address: str = ""


def chosen_backend(backend: BackendName, kinds: Sequence[str], *, wait: bool = True) -> ChosenBackend:
    """Parse the `backend=` and `wait=` arguments, raising UserError if they are invalid.

    Args:
        kinds: The backends that the caller supports.
    """
    settings = plain(backend, "backend=") if isinstance(backend, Mapping) else {"kind": backend}
    kind = str(settings.pop("kind", ""))
    if kind not in kinds:
        raise UserError(
            f"backend={backend!r:.80}: give one of {', '.join(map(repr, kinds))}, or a mapping such as "
            "{'kind': 'slurm', 'partition': 'gpu'}"
        )
    if not wait and kind != "slurm":
        raise UserError(
            f"wait=False: the backend {kind} needs this process; use backend='slurm', or leave it out"
        )
    if kind == "slurm":
        return ChosenBackend(kind, {f"slurm.{key}": value for key, value in settings.items()})
    address = str(settings.pop("address", "auto")) if kind == "ray" else ""
    if settings:
        raise UserError(f"backend=: {kind} has no setting {next(iter(settings))}; leave it out")
    return ChosenBackend(kind, {}, address)
