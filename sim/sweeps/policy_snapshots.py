"""Attaches a snapshot of user policy code to each simulation of a sweep, so that it runs anywhere."""

from collections.abc import Sequence
from dataclasses import replace

from libra.job.policies.snapshots import CapturedPolicies, check_can_travel, own_policies
from libra.usercode.snapshot import Snapshot
from sim.sweeps.grid import Cell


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
    """Return a sweep's simulations with their policy code attached, ready to run on another machine.

    Raises UserError if a policy class cannot be pickled.
    """
    cells = with_snapshots(cells)
    for snapshot in snapshots_of(cells):
        check_can_travel(snapshot)
    return cells
