"""The run manifest, which records what was run, with which code and config.

Two simulations with the same installation, config and seed write an identical `manifest.json`. Whatever varies
between them (wall times, the host) goes into `host.json`. This module does not read the clock or inspect the machine;
callers pass those values in.
"""

import hashlib
import json
import sys
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import cache
from importlib.metadata import PackageNotFoundError, version
from math import isfinite, isnan, nan
from pathlib import Path
from typing import Any, Final, Literal

from libra.core.findings import Finding
from libra.core.ids import EndReason
from libra.migrations.config import CONFIG_VERSION, CONFIG_VERSION_KEY
from libra.record.schema import SCHEMA_VERSION

BackendName = Literal["sim", "executor"]

RECORDED_PACKAGES: Final = ("libra-rl", "numpy", "pandas", "pyarrow", "pydantic", "scipy", "simpy")


@dataclass(frozen=True, slots=True)
class RunInfo:
    """The metadata about a run that is stored in its manifest.

    Attributes:
        config: The resolved config, as plain values.
        commit, dirty: The git state of the working tree.
        calibration_id: The id of the cost model coefficients used.
        policies: The SHA-256 of each policy's source, by role.
        packages: The installed package versions.
        code_hash: The hash of the sources that ran, directly or compiled.
        compiled: Whether compiled modules ran (`libra.system.compiled`), which does not affect results.
        notes: One line per deviation from the config.
        cell: The grid point and seed in a sweep, otherwise None.
        cost_methods: How each TP size's costs were estimated (`ReplicaCost.method`).
        warnings: One line per reason why the result may not hold on real hardware.
        cost_error: The expected error of a simulation's cost model.
        job: The main settings that Libra chose automatically, and any reasons why the job can only be
            simulated.
        twins: The gain from reallocating GPUs, measured against simulated baseline runs, or None if none ran.
        config_version: The version of `config`, which a record rebuilt from a journal takes from there.
    """

    world: BackendName
    config: Mapping[str, Any]
    seed: int
    exit_reason: EndReason
    commit: str = ""
    dirty: bool = False
    calibration_id: str = ""
    policies: Mapping[str, str] = field(default_factory=dict[str, str])
    packages: Mapping[str, str] = field(default_factory=dict[str, str])
    code_hash: str = ""
    compiled: bool = False
    notes: tuple[str, ...] = ()
    cell: Mapping[str, Any] | None = None
    cost_methods: Mapping[str, str] = field(default_factory=dict[str, str])
    warnings: tuple[str, ...] = ()
    cost_error: Mapping[str, Any] | None = None
    job: Mapping[str, Any] = field(default_factory=dict[str, Any])
    twins: Mapping[str, Any] | None = None
    config_version: int = CONFIG_VERSION


@dataclass(frozen=True, slots=True)
class HostInfo:
    """The machine and wall-clock times of a run, as stored in `host.json`.

    Attributes:
        started_at, ended_at: ISO 8601 timestamps.
        shape: A free-form hardware description (cores, memory, GPUs).
        workload_folder: The base of the workload's relative paths, or empty if the workload is not a file.
        files: In a sweep, the SHA-256 by path of each file that this run read besides the sweep's inputs.
        working_folder: The working directory in which it read those files.
        untracked: In a sweep, the reason why this run may have further inputs, if any.
        warnings: In a sweep, this run's warnings.
    """

    started_at: str = ""
    ended_at: str = ""
    wall_s: float = nan
    shape: Mapping[str, Any] = field(default_factory=dict[str, Any])
    workload_folder: str = ""
    files: Mapping[str, str] = field(default_factory=dict[str, str])
    warnings: tuple[str, ...] = ()
    working_folder: str = ""
    untracked: str = ""


def canonical_json(value: Any) -> str:
    """Serialize to deterministic JSON (sorted keys, no spaces). Raises `ValueError` for nan or infinity."""
    return json.dumps(value, sort_keys=True, separators=(",", ":"), allow_nan=False, ensure_ascii=False)


def finite_or_none(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return `values` with None in place of nan and infinity, which JSON lacks."""
    return {
        name: None if isinstance(value, float) and not isfinite(value) else value
        for name, value in values.items()
    }


def config_sha256(config: Mapping[str, Any]) -> str:
    """Return the SHA-256 of the resolved config."""
    return hashlib.sha256(canonical_json(config).encode()).hexdigest()


def package_versions(names: Iterable[str] = RECORDED_PACKAGES) -> dict[str, str]:
    """Return the versions of Python and the named packages, omitting any that are not installed."""
    found = {"python": ".".join(str(part) for part in sys.version_info[:3])}
    for name in names:
        installed = _installed_version(name)
        if installed is not None:
            found[name] = installed
    return found


@cache
def _installed_version(name: str) -> str | None:
    """Return a package's version, or None. Cached, because a sweep writes a manifest per simulation."""
    try:
        return version(name)
    except PackageNotFoundError:
        return None


def file_sha256(path: Path) -> str:
    """Return the SHA-256 of a file's contents."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def manifest(
    info: RunInfo, *, level: str, horizon_s: float, counts: Mapping[str, int], files: Mapping[str, str]
) -> dict[str, Any]:
    """Build the contents of `manifest.json`.

    Args:
        horizon_s: The time of the last event, on the run's clock.
        files: The SHA-256 of each table and extra file, by name.
    """
    return {
        "schema_version": SCHEMA_VERSION,
        "level": level,
        "world": info.world,
        "seed": info.seed,
        "exit_reason": info.exit_reason.value,
        "horizon_s": horizon_s,
        "counts": dict(counts),
        "files": dict(files),
        "commit": info.commit,
        "dirty": info.dirty,
        "code_hash": info.code_hash,
        "compiled": info.compiled,
        "notes": list(info.notes),
        "warnings": list(info.warnings),
        "findings": [each.plain() for each in (*info.notes, *info.warnings) if isinstance(each, Finding)],
        "cell": None if info.cell is None else dict(info.cell),
        "calibration_id": info.calibration_id,
        "cost_methods": dict(info.cost_methods),
        "cost_error": None if info.cost_error is None else dict(info.cost_error),
        "job": dict(info.job),
        **({"twins": dict(info.twins)} if info.twins else {}),
        "policies": dict(info.policies),
        "packages": dict(info.packages),
        CONFIG_VERSION_KEY: info.config_version,
        "config_sha256": config_sha256(info.config),
        "config": dict(info.config),
    }


def host(info: HostInfo) -> dict[str, Any]:
    """Build the contents of `host.json`."""
    return {
        "started_at": info.started_at,
        "ended_at": info.ended_at,
        "wall_s": None if isnan(info.wall_s) else info.wall_s,
        "shape": dict(info.shape),
        "workload_folder": info.workload_folder,
        "files": dict(info.files),
        "warnings": list(info.warnings),
    }


def write_json(path: Path, content: Mapping[str, Any]) -> None:
    """Write indented JSON with a final newline, converting top-level nan values to null."""
    plain = {k: None if isinstance(v, float) and isnan(v) else v for k, v in content.items()}
    path.write_text(json.dumps(plain, indent=2, allow_nan=False, ensure_ascii=False) + "\n", encoding="utf-8")
