"""Hashes the inputs of a sweep and its variants (arms), to detect changes when the sweep is repeated.

`sweep.json` records the inputs known at the start: each variant's settings, the files read while loading its
config, and the code. Each simulation's `host.json` records files first read at run time, such as a policy's
own data file.

A simulation that runs hours later, or on another machine, may see different versions. Its record would then pair
the sweep's hashes with results from other code, so remote workers check first. The config and the policies are
snapshotted separately.
"""

import os
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from functools import cache
from typing import Any, Final

from libra.config.reading.tree import Document, dotted, leaves
from libra.core.errors import UserError
from libra.job.loading.steps import name_of
from libra.job.resolved import Resolved, hash_tree, policy_hash
from libra.job.sources.arguments import cell_name
from libra.migrations.hashes import other_python
from libra.record.host import code_hash
from libra.record.versions import VERSION_KEY
from libra.usercode.reads import digest_of, watching_reads
from sim.runner.provenance import PACKAGES
from sim.sweeps.choices import without_site
from sim.sweeps.config import SWEEP_VERSION
from sim.sweeps.grid import Cell, Grid, declared_files, entries_of, file_digests

STAMPS: Final = "stamps"
"""The `sweep.json` key for each variant's fingerprint."""
ANY_ARM: Final = "*"
"""The variant name under which a search stores the fingerprint that all its simulations share."""


@dataclass(frozen=True, slots=True)
class Identity:
    """Hashes of a sweep's settings, scheduling policies and input files, by name, for reporting what changed."""

    settings: Mapping[str, str] = field(default_factory=dict)
    policies: Mapping[str, str] = field(default_factory=dict)
    files: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Arm:
    """The inputs that all seeds of a sweep variant share.

    `files` has the digest of each input file, in the order in which loading the config read them.
    """

    first: Cell
    resolved: Resolved
    files: Mapping[str, str]

    def stamp(self, level: str, software: str) -> str:
        """Return the variant's fingerprint: a hash of its settings, its files' contents and all code.

        Args:
            level: The recording level, such as "summary" or "full".
            software: The result of `software_hash`.
        """
        settings = {key: value for key, value in without_site(self.first.document).items() if key != "seed"}
        policies = self.resolved.policies.items()
        own = {role: policy_hash(chosen.entry) for role, chosen in policies if chosen.entry.is_own}
        return hash_tree([settings, list(self.files.values()), level, own, software])[:32]


def arm_name(cell: Cell) -> str:
    """Return the name of a simulation's variant, as used in `sweep.json`."""
    return cell_name(cell.point, "")


def arms_of(cells: Sequence[Cell]) -> dict[str, Arm]:
    """Resolve each sweep variant and hash its current input files, or raise UserError."""
    arms: dict[str, Arm] = {}
    digest = cache(digest_of)
    for cell in cells:
        if arm_name(cell) not in arms:
            with watching_reads() as reads:
                resolved = cell.resolve()
            files = {path: digest(path) for path in (*reads.files(), *declared_paths(resolved))}
            arms[arm_name(cell)] = Arm(cell, resolved, files)
    return arms


def identity_of_arms(arms: Collection[Arm], document: Document) -> Identity:
    """Return digests of a sweep's inputs, given its resolved variants."""
    files = {path: digest for arm in arms for path, digest in arm.files.items()}
    entries = entries_of(arm.resolved for arm in arms)
    policies = {each.kind: policy_hash(each) for each in entries if each.is_own}
    settings = dict(_settings(without_site(document)))
    return Identity(settings, policies, files)


def description(
    grid: Grid, document: Document, software: str, level: str, identity: Identity, stamps: Mapping[str, str]
) -> dict[str, Any]:
    """Return the content of `sweep.json`, which describes a sweep's grid and inputs."""
    return {
        VERSION_KEY: SWEEP_VERSION,
        "name": name_of(document),
        "axes": dict(grid.axes),
        "seeds": grid.seeds,
        "baseline": dict(grid.baseline),
        "metric": grid.config.metric,
        "experiment_hash": hash_tree(without_site(document)),
        "code_hash": software,
        "level": level,
        "inputs": asdict(identity),
        STAMPS: dict(stamps),
    }


def first_difference(found: Mapping[str, Any], described: Mapping[str, Any]) -> str:
    """Say which code, file or setting has changed, or return "" if none is known.

    `found` is the stored `sweep.json`, and `described` the new one.
    """
    if found.get("code_hash", described["code_hash"]) != described["code_hash"]:
        return "Libra or a library has changed"
    before, now = found.get("inputs", {}), described["inputs"]
    # Ignore paths that only one side has, which may be the same file in a moved project.
    known, present = ({**each.get("policies", {}), **each.get("files", {})} for each in (before, now))
    edited = (name for name, digest in present.items() if known.get(name, digest) != digest)
    name = next(edited, "")
    if python := other_python(known.get(name)):
        return f"{name} has no source, and is known only by bytecode of {python}"
    name = name or _first_change(before.get("settings", {}), now["settings"])
    return name and f"{name} has changed"


def declared_paths(resolved: Resolved) -> list[str]:
    """Return the absolute paths of an experiment's workload, calibration and trajectory history files."""
    return [os.path.abspath(path) for path in declared_files(resolved)]


def _first_change(before: Mapping[str, str], now: Mapping[str, str]) -> str:
    changed = (name for name in (*now, *before) if before.get(name) != now.get(name))
    return next(changed, "") if before else ""


def _settings(tree: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield the dotted key and a short digest of each config value, down to three levels of keys."""
    return ((dotted(path), hash_tree(value)[:12]) for path, value in leaves(tree, _is_upper_section))


def _is_upper_section(path: tuple[str, ...], value: Any) -> bool:
    return isinstance(value, dict) and bool(value) and dotted(path[:-1]).count(".") < 1


@dataclass(frozen=True, slots=True)
class Inputs:
    """The SHA-256 hashes of Libra's code and a sweep's input files, for detecting later changes.

    Error messages use the keys of `digests` to identify the changed input.
    """

    digests: Mapping[str, str]

    @classmethod
    def of(cls, resolved: Sequence[Resolved]) -> "Inputs":
        """Hash the current code and input files, raising `UserError` if a file cannot be read."""
        return cls({"Libra's code": code_hash(PACKAGES), **file_digests(resolved)})

    def check_unchanged(self, cells: Sequence[Cell]) -> None:
        """Raise `UserError` if the code or input files that this process sees differ from the stored hashes."""
        for name, digest in Inputs.of([cell.resolve() for cell in cells]).digests.items():
            if self.digests.get(name) != digest:
                raise UserError(
                    f"{name} is not what the sweep began with; restore it, or start the sweep again"
                )
