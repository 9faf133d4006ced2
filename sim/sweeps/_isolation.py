"""Keeps what the user's policies do in one cell from reaching the cells that its process runs later.

Each cell gets a copy of their classes and modules, seeded global random generators, and the variables
that the process began with.
"""

import os
import random  # noqa: TID251
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any, Final

import numpy as np

from libra.config.policies._snapshots import CapturedPolicies
from libra.config.resolve import Resolved
from libra.policies.registry import PolicyEntry
from libra.system._usercode.digest import code_of
from sim.sweeps._carrying import with_snapshots
from sim.sweeps.grid import Cell

_VARIABLES: Final = os.environ  # noqa: TID251 - it is only restored here


@dataclass(frozen=True, slots=True)
class Isolated:
    """A cell's experiment. digests: of each of its own policies, before the cell runs.

    variables: the environment's, before the cell runs, if it has policies of the user's.
    """

    resolved: Resolved
    digests: dict[PolicyEntry, str]
    is_copy: bool
    variables: Mapping[str, str] | None = None

    def warnings(self) -> tuple[str, ...]:
        """Name the policies that have changed their class or module, or the environment."""
        effect = "which each cell gets afresh" if self.is_copy else "so a cell depends on those before it"
        lines = [
            f"{entry.kind} keeps state on its class or module, {effect}; keep it on self"
            for entry, digest in self.digests.items()
            if code_of(entry.policy).digest != digest
        ]
        if self.variables is not None and (names := _changed_variables(self.variables)):
            lines.append(f"a policy set the environment variable {names[0]}, which each cell gets afresh")
        return tuple(lines)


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
    digests = {each: code_of(each.policy).digest for each in _own(resolved)}
    with _seeded_globals(cell.seed), _kept_variables() as variables:
        yield Isolated(resolved, digests, bool(copied), variables)


def _changed_variables(before: Mapping[str, str]) -> list[str]:
    return sorted({name for name, _ in before.items() ^ _VARIABLES.items()})


@contextmanager
def _kept_variables() -> Iterator[Mapping[str, str]]:
    before = dict(_VARIABLES)
    try:
        yield before
    finally:
        for name in _changed_variables(before):
            if name in before:
                _VARIABLES[name] = before[name]
            else:
                del _VARIABLES[name]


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
