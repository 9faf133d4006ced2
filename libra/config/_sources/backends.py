# pyright: standard
"""Reads the argument `backend=` of the Python interface, which says where a sweep or a real run executes."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, TypeAlias

from libra.config._sources.arguments import plain
from libra.core.errors import UserError

BackendName: TypeAlias = str | Mapping[str, Any]
"""`local`, `slurm` or `ray`, or a mapping with one of these as `kind`, and its settings."""


@dataclass(frozen=True, slots=True)
class ChosenBackend:
    """overrides: key paths of the experiment's `slurm:` block, with their values. address: of a Ray cluster."""

    kind: str
    overrides: Mapping[str, Any]
    address: str = ""


def chosen_backend(backend: BackendName, kinds: Sequence[str], *, wait: bool = True) -> ChosenBackend:
    """Check `backend=` and `wait=`. kinds: those that the caller offers. Raises UserError."""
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
