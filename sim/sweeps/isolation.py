"""Isolates user-defined scheduling policies, so that their state cannot leak between a sweep's simulations.

Each simulation gets a copy of the policy's class and module if they can be pickled, seeded global random generators,
and the process's original environment variables.
"""

import os
import random  # noqa: TID251
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any, Final

import numpy as np

from libra.job.policies.snapshots import CapturedPolicies, check_can_travel, own_policies
from libra.job.resolved import Resolved
from libra.policies.registry import PolicyEntry
from libra.usercode.digest import code_of
from libra.usercode.snapshot import Snapshot
from sim.sweeps.grid import Cell

_VARIABLES: Final = os.environ  # noqa: TID251 - it is only restored here


@dataclass(frozen=True, slots=True)
class Isolated:
    """One sweep simulation's config, with snapshots to detect state that user scheduling policies leak.

    Attributes:
        digests: The code hash of each user policy before the simulation.
        variables: The environment variables before the simulation, or None without user policies.
    """

    resolved: Resolved
    digests: dict[PolicyEntry, str]
    is_copy: bool
    variables: Mapping[str, str] | None = None

    def warnings(self) -> tuple[str, ...]:
        """Return warnings about scheduling policies that modified their class, module or environment variables."""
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
    """Resolve a sweep simulation's config, and isolate the user's scheduling policies within the block.

    Policies are copied if they can be pickled. Raises `UserError` for an invalid config.
    """
    (cell,) = with_snapshots([cell])
    resolved, policies = cell.resolve(), cell.document.policies
    if not isinstance(policies, CapturedPolicies):
        yield Isolated(resolved, {}, False)
        return
    if copied := policies.copies():
        resolved = replace(cell, document=replace(cell.document, policies=copied)).resolve()
    digests = {each: code_of(each.policy).digest for each in _user_policies(resolved)}
    with _seeded_globals(cell.seed), _restoring_environ() as variables:
        yield Isolated(resolved, digests, bool(copied), variables)


def _changed_variables(before: Mapping[str, str]) -> list[str]:
    return sorted({name for name, _ in before.items() ^ _VARIABLES.items()})


@contextmanager
def _restoring_environ() -> Iterator[Mapping[str, str]]:
    before = dict(_VARIABLES)
    try:
        yield before
    finally:
        for name in _changed_variables(before):
            if name in before:
                _VARIABLES[name] = before[name]
            else:
                del _VARIABLES[name]


def _user_policies(resolved: Resolved) -> list[PolicyEntry]:
    return [chosen.entry for chosen in resolved.policies.values() if chosen.entry.is_own]


def global_random_state() -> object:
    """Return the state of Python's and NumPy's global random generators, to detect their use."""
    state: Any = np.random.get_state()  # noqa: NPY002
    return random.getstate(), state[1].tobytes(), state[2]


@contextmanager
def _seeded_globals(seed: int) -> Iterator[None]:
    """Seed the global random generators within the block, and restore them afterwards.

    A policy should use its `rng`, but even one that does not must give the same result on every worker.
    """
    python_state, numpy_state = random.getstate(), np.random.get_state()  # noqa: NPY002
    random.seed(seed)
    np.random.seed(seed % 2**32)  # noqa: NPY002, TID251
    try:
        yield
    finally:
        random.setstate(python_state)
        np.random.set_state(numpy_state)  # noqa: NPY002


def with_snapshots(cells: Sequence[Cell]) -> list[Cell]:
    """Return a sweep's simulations (`cells`) with snapshots of user policy code attached.

    Simulations with the same policies share a snapshot.
    """
    captured: dict[object, CapturedPolicies] = {}
    carrying: list[Cell] = []
    for cell in cells:
        document = cell.document
        if not isinstance(document.policies, CapturedPolicies) and (entries := own_policies(document)):
            key = *entries, *(each.policy for each in entries.values())
            captured[key] = captured.get(key) or CapturedPolicies(entries)
            document = replace(document, policies=captured[key])
        carrying.append(replace(cell, document=document))
    return carrying


def snapshots_of(cells: Sequence[Cell]) -> list[Snapshot]:
    """Return the distinct snapshots of user policy code attached to a sweep's simulations."""
    carried = (cell.document.policies for cell in cells)
    return list(dict.fromkeys(each.snapshot for each in carried if isinstance(each, CapturedPolicies)))


def with_policies(cells: Sequence[Cell]) -> list[Cell]:
    """Return a sweep's simulations with their scheduling policies' code attached, to run on another machine.

    Raises UserError if a policy class cannot be pickled.
    """
    cells = with_snapshots(cells)
    for snapshot in snapshots_of(cells):
        check_can_travel(snapshot)
    return cells
