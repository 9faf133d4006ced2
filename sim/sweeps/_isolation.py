"""Keeps what the user's policies do in one cell from reaching the cells that its process runs later.

Each cell gets a copy of their classes and modules, and seeded global random generators.
"""

import random  # noqa: TID251
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from libra.config.policies._snapshots import CapturedPolicies
from libra.config.resolve import Resolved
from libra.policies.registry import PolicyEntry
from libra.system._usercode.digest import code_of
from sim.sweeps._carrying import with_snapshots
from sim.sweeps.grid import Cell


@dataclass(frozen=True, slots=True)
class Isolated:
    """A cell's experiment. digests: of each of its own policies, before the cell runs."""

    resolved: Resolved
    digests: dict[PolicyEntry, str]
    is_copy: bool

    def warnings(self) -> tuple[str, ...]:
        """Name the policies that have changed their class or module."""
        effect = "which each cell gets afresh" if self.is_copy else "so a cell depends on those before it"
        return tuple(
            f"{entry.kind} keeps state on its class or module, {effect}; keep it on self"
            for entry, digest in self.digests.items()
            if code_of(entry.policy).digest != digest
        )


@contextmanager
def isolated(cell: Cell) -> Iterator[Isolated]:
    """Resolve a cell with copies of its own policies, where they can be pickled. Raises UserError."""
    (cell,) = with_snapshots([cell])
    resolved, policies = cell.resolve(), cell.document.policies
    if not isinstance(policies, CapturedPolicies):
        yield Isolated(resolved, {}, False)
        return
    if copied := policies.copies():
        resolved = replace(cell, document=replace(cell.document, policies=copied)).resolve()
    with _seeded_globals(cell.seed):
        yield Isolated(resolved, {each: code_of(each.policy).digest for each in _own(resolved)}, bool(copied))


def _own(resolved: Resolved) -> list[PolicyEntry]:
    return [chosen.entry for chosen in resolved.policies.values() if chosen.entry.is_own]


def global_random_state() -> object:
    """Return what changes when code draws from `random` or from numpy's global generator."""
    state: Any = np.random.get_state()  # noqa: NPY002
    return random.getstate(), state[1].tobytes(), state[2]


@contextmanager
def _seeded_globals(seed: int) -> Iterator[None]:
    """A policy should draw from its `rng`, but one that does not must still give the same cell on every worker."""
    python_state, numpy_state = random.getstate(), np.random.get_state()  # noqa: NPY002
    random.seed(seed)
    np.random.seed(seed % 2**32)  # noqa: NPY002, TID251
    try:
        yield
    finally:
        random.setstate(python_state)
        np.random.set_state(numpy_state)  # noqa: NPY002
