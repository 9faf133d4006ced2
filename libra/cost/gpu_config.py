"""Parsing and validation of custom GPU specs, given as a mapping or a YAML or JSON file.

The keys are those of `catalogue/gpus.yaml`. If `base` specifies a catalogue GPU, it supplies omitted keys.
"""

import difflib
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, cast

import yaml

from libra.core.errors import UserError
from libra.core.names import nearest_names
from libra.system import bounded_yaml
from libra.usercode.submitted import settings_file

_RATE: Final = (1e7, 1e15, "bytes per second, such as 450e9 for 450 GB/s")
_FLOPS: Final = (1e9, 1e19, "FLOP per second, such as 989e12 for 989 TFLOP/s")
_RANGES: Final = {
    "memory_gib": (0.1, 1e5, "GiB, such as 79.2"),
    "memory_bytes_per_s": _RATE,
    "peak_bf16_flops": _FLOPS,
    "peak_fp8_flops": _FLOPS,
    "nvlink_bytes_per_s": _RATE,
    "network_bytes_per_s": _RATE,
    "pcie_bytes_per_s": _RATE,
    "num_sms": (1, 1e5, "multiprocessors"),
    "engine_workspace_gib": (0.0, 1e3, "GiB, such as 4"),
    "nvlink_domain_gpus": (1, 1e5, "GPUs, such as 72"),
    "engine_bandwidth_factor": (0.1, 1.1, "multiples of what engines reach on an H100, such as 0.85"),
}
"""The minimum, maximum and unit of each numeric key. The ranges admit any device, but catch a wrong unit."""
_MAY_BE_ZERO: Final = ("peak_fp8_flops", "nvlink_bytes_per_s", "num_sms", "nvlink_domain_gpus")
_DEFAULTS: Final = {
    "peak_fp8_flops": 0.0,
    "num_sms": 0,
    "engine_workspace_gib": 4.05,
    "engine_bandwidth_factor": 1.0,
}
_TEXTS: Final = ("name", "base", "source", "architecture")
_MAX_FILE_BYTES: Final = 65_536


def is_gpu_path(name: str) -> bool:
    """Return whether `name` is the path of a GPU spec file rather than a catalogue name."""
    return "/" in name or name.lower().endswith((".yaml", ".yml", ".json"))


def read_gpu_file(path: Path) -> dict[str, Any]:
    """Read GPU specs from a YAML or JSON file, with `name` defaulting to the file's stem.

    Raises:
        UserError: If the file is unreadable, too large or not a mapping.
    """
    try:
        file = settings_file(path)
        if file.stat().st_size > _MAX_FILE_BYTES:
            raise UserError(f"{path}: is too large to describe a GPU; give a YAML or JSON file of a few keys")
        data = file.read_bytes()
        content: Any = json.loads(data) if path.suffix.lower() == ".json" else bounded_yaml.load(data)
    except OSError as error:
        raise UserError(f"{path}: cannot be read ({error.strerror}); give a YAML or JSON file") from error
    except (yaml.YAMLError, ValueError, RecursionError) as error:
        reason = getattr(error, "problem", None) or str(error).splitlines()[0]
        raise UserError(f"{path}: is not YAML or JSON ({reason}); correct it") from error
    if not isinstance(content, dict):
        raise UserError(f"{path}: must be a mapping with the keys {', '.join(_RANGES)}")
    given = {str(key): value for key, value in cast(dict[Any, Any], content).items()}
    return {"name": path.stem} | {key: _as_number(v) if key in _RANGES else v for key, v in given.items()}


def _as_number(value: Any) -> Any:
    """Convert a numeric string to a float, because YAML 1.1 parses `450e9` as a string."""
    try:
        return float(value) if isinstance(value, str) else value
    except ValueError:
        return value


def gpu_fields(given: Mapping[str, Any], known: Mapping[str, Mapping[str, Any]]) -> dict[str, Any]:
    """Validate custom GPU specs and return the arguments for `Gpu`. `known` is the GPU catalogue.

    Raises:
        UserError: If a key is unknown, missing or invalid.
    """
    for key, value in given.items():
        _check(key, value)
    base = given.get("base")
    if base is not None and base not in known:
        raise UserError(f"base: {base!r} is not in the cost catalogue; {nearest_names(str(base), known)}")
    architectures = [*dict.fromkeys(entry["architecture"] for entry in known.values()), "other"]
    architecture = str(given.get("architecture", "other")).lower()
    if architecture not in architectures:
        raise UserError(
            f"architecture: {architecture[:40]!r} is unknown; choose one of: {', '.join(architectures)}"
        )
    own = {
        "name": f"modified {base}" if base else "custom GPU",
        "source": "given by the experiment" + (f", on top of {base}" if base else ""),
    }
    fields = {**_DEFAULTS, **(known[base] if base else {}), **own, **given}
    if "architecture" in given:
        fields["architecture"] = architecture
    if "nvlink_domain_gpus" in fields:
        fields["nvlink_domain_gpus"] = int(fields["nvlink_domain_gpus"])
    if missing := [key for key in _RANGES if key not in fields and key != "nvlink_domain_gpus"]:
        raise UserError(f"{', '.join(missing)} must be given, or taken from a similar GPU with base: H100")
    return fields


def _check(key: str, value: Any) -> None:
    shown = repr(value)[:40]
    if key in _TEXTS:
        if not isinstance(value, str) or not value.strip():
            raise UserError(f"{key}: must be text, not {shown}")
        return
    if key not in _RANGES:
        keys = [*_RANGES, *_TEXTS]
        close = difflib.get_close_matches(key, keys, n=1)
        hint = f"did you mean {close[0]}?" if close else f"known keys: {', '.join(keys)}"
        raise UserError(f"{key}: unknown key; {hint}")
    low, high, unit = _RANGES[key]
    is_number = isinstance(value, int | float) and not isinstance(value, bool)
    if not is_number or not (low <= value <= high or (value == 0 and key in _MAY_BE_ZERO)):
        raise UserError(f"{key}: {shown} is not a number between {low:g} and {high:g}; give it in {unit}")
