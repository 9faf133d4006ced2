# pyarrow has no type stubs, so the checks for unknown types are disabled in this file.
# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false, reportUnknownArgumentType=false
# pyright: reportMissingTypeStubs=false, reportUnknownParameterType=false
"""Converts an earlier release's run record: its tables, summary, manifest and journal. No file is rewritten.

Adding event or action types, fields with a default, enum members, or derived columns or tables needs no code here
and no new version. Renaming or removing one, or changing its type or meaning, needs a new `SCHEMA_VERSION` and an
entry in `UPGRADES` (CONTRIBUTING.md).
"""

import dataclasses
import pickle
import re
from base64 import b64encode
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from functools import cache
from io import BufferedReader
from math import inf, isnan, nan
from pathlib import Path
from typing import Any, Final, TypeAlias, cast

import numpy as np
import pyarrow as pa

from libra.core.errors import UserError
from libra.system.tables.arrow import to_numbers

_COST_SOURCES: Final = {"analytic:": "analytic", "(measured)": "measured", "(transferred)": "transferred"}
_REPORT_MARK: Final = b"ul.verdicts {"
"""A CSS snippet in every report page."""
_FIRST_FIGURES: Final = (
    *("gantt", "utilisation", "pools", "throughput", "regret", "learning"),
    *("latency_cdf", "latency_cdf_1", "latency_cdf_2", "latency_cdf_3"),
)

_CODE_HASHES: Final = {
    "8777ddf8c348": ("b6b72db42d052867", "45ee982e50acd273"),
    "fd46033cf04f": ("4890e9cfbd4a149f", "4c2bd50423f58895"),
    "35b1faf6ba4b": ("d20e3b9f2ec3541b", "2abc97b04426d067"),
    "8cffe68bfddc": ("704ebfce1e2bb34a", "afd6738c1a29b25c"),
    "c7ef70815ff8": ("f1c9dd02f73db430", "bd300ebb110b38c4"),
    "b441207ca254": ("6f4b064f92481b6f", "2515b009565374e2"),
    "66fb8e669860": ("f58e7d78dd0e507b", "d421d3bcd44f07b3"),
    "fe14e30bed96": ("b1bc8262cc0a5ae8", "c1fdfb7cdaf3da98"),
    "88f2e5fac405": ("774fcf5610b38336", "7d36fd67f0620c2c"),
    "88d391a77b93": ("0dee4af09874bfad", "01cfdb2b2794cdf1"),
    "79c1cf1a72c7": ("8397580246fd3801", "1445daef75bb83ba"),
    "d542fa87e380": ("153cc200217b4953", "53878669ba001e06"),
}
"""Each release's commit, with the start of its `code_hash` for the simulator and for the executor."""

OLDEST_VERSION: Final = 8
"""The oldest readable schema version, which the first release wrote."""

Upgrade: TypeAlias = Callable[[str, Any], Any]
"""A function that takes a table name and an Arrow batch, and returns the batch in the next schema version."""

UPGRADES: Final[dict[int, Upgrade]] = {}
"""The function that upgrades each schema version to the next."""

_PICKLED_INFO_FIELDS: Final = (
    "world", "config", "seed", "exit_reason", "commit", "dirty", "calibration_id", "policies", "packages",
    "code_hash", "compiled", "notes", "cell",
)  # fmt: skip
"""The order of the `RunInfo` values, which were pickled as a list."""
_NUMBERS: Final = {("numpy", "dtype"), ("numpy", "scalar")}
"""All else that a journal may name, so that reading one executes no code."""


def with_missing_metrics(
    stored: dict[str, float], names: Collection[str], from_tables: Callable[[], Mapping[str, float]]
) -> dict[str, float]:
    """Return a run's stored summary, completed with any metrics in `names` that it lacks.

    A missing metric is computed by `from_tables`, or is nan if the tables cannot be read.
    """
    if all(name in stored for name in names):
        return stored
    computed: Mapping[str, float] = {}
    with suppress(UserError):
        computed = from_tables()
    return {name: computed.get(name, nan) for name in names} | stored


def with_estimates(metrics: Mapping[str, float], num_trained: float, n_samples: int) -> Mapping[str, float]:
    """Estimate the trained samples' mean length and prompt counts, if a record without tables lacks them.

    The estimates assume full batches, with `n_samples` samples per prompt.
    """
    if not isnan(metrics["num_trained"]) or not num_trained:
        return metrics
    return {
        **metrics,
        "num_trained": num_trained,
        "trained_length_mean": metrics["trained_output_tokens"] / num_trained,
        "num_trained_prompts": num_trained / n_samples,
        "num_discarded_prompts": metrics["num_dropped"] / n_samples,
    }


def cost_methods_of(manifest: Mapping[str, Any]) -> Mapping[str, str]:
    """Return a manifest's `cost_methods`, which release 0.1 stored only inside `calibration_id`."""
    if (stored := manifest.get("cost_methods")) is not None:
        return stored
    parts = re.split(r"(?:^|; )tp (\d+): ", str(manifest.get("calibration_id", "")))[1:]
    return {
        tp: next((method for mark, method in _COST_SOURCES.items() if mark in source), "table")
        for tp, source in zip(parts[::2], parts[1::2], strict=True)
    }


def unindexed_report(directory: Path) -> list[str]:
    """Return the file names of an HTML report from release 0.1, which has no index file, or [] if there is none."""
    page = directory / "report.html"
    if not page.is_file() or _REPORT_MARK not in page.read_bytes():
        return []
    return [page.name, "timeline.json", *(f"figures/{name}.png" for name in _FIRST_FIGURES)]


def unmodified_files(files: Collection[Path], index: Path) -> list[Path]:
    """Return the files of an HTML report that are no newer than its index file, or all if it has no index.

    Modification times are needed because the index has no hashes up to release 0.7.
    """
    written_ns = index.stat().st_mtime_ns if index.is_file() else inf
    return [path for path in files if path.stat().st_mtime_ns <= written_ns]


def commit_of(manifest: Mapping[str, Any]) -> str:
    """Return the git commit of the code that wrote a run record, or "" if it is unknown or had local changes."""
    if manifest.get("commit") and not manifest.get("dirty"):
        return f"{manifest['commit']:.12}"
    recorded = str(manifest.get("code_hash"))
    return next((commit for commit, starts in _CODE_HASHES.items() if recorded.startswith(starts)), "")


class UnreadableRow(UserError):
    """Raised if a recorded event or action matches none of the current classes."""


def upgrade_batch(table: str, batch: Any, version: int, schema: Any, class_of: Callable[[str], type]) -> Any:
    """Upgrade a record batch stored under schema `version` to exactly the columns of `schema`.

    A missing event or action field gets its default, and a missing derived column is null. `class_of`
    returns the event or action class of a name.

    Raises:
        UnreadableRow: If a row's type is unknown, or a missing field has no default.
    """
    for older in sorted(UPGRADES):
        if older >= version:
            batch = UPGRADES[older](table, batch)
    stored = dict(zip(batch.schema.names, batch.columns, strict=True))
    columns = {
        field.name: stored[field.name] if field.name in stored else pa.nulls(batch.num_rows, field.type)
        for field in schema
    }
    if table in ("events", "actions"):
        _fill_defaults(columns, class_of)
    return pa.RecordBatch.from_pydict(columns)


def _fill_defaults(columns: dict[str, Any], class_of: Callable[[str], type]) -> None:
    """Fill in default values for event or action fields that an older record did not store.

    Classes share a column for fields of the same name, so a missing field may have a column that is null in
    its class's rows.
    """
    types = columns["type"]
    codes = to_numbers(types.indices)
    for code, name in enumerate(types.dictionary.to_pylist()):
        rows = np.flatnonzero(codes == code)
        if not len(rows):
            continue
        for field in dataclasses.fields(class_of(name)):
            column = columns.get(field.name)
            if column is None or column[int(rows[0])].is_valid:
                continue
            values, default = column.to_pylist(), _default(name, field)
            for row in rows.tolist():
                if values[row] is None:
                    values[row] = default
            columns[field.name] = pa.array(values, column.type, from_pandas=False)


def _default(type_name: str, field: dataclasses.Field[Any]) -> Any:
    if field.default is not dataclasses.MISSING:
        return field.default
    if field.default_factory is not dataclasses.MISSING:
        return field.default_factory()
    raise UnreadableRow(
        f"{type_name}.{field.name} is not recorded and has no default; use the version of Libra that wrote it"
    )


class _Pickled(dict[str, Any]):
    """A dict that replaces a Libra object when a version 1 event journal is unpickled.

    It collects the class name and fields, as the current JSON format stores them.
    """

    def __new__(cls, *enum_value: str) -> Any:
        if enum_value:
            return enum_value[0]
        made = super().__new__(cls)
        # Set here, because `__setstate__` is not called for a class without fields.
        made["type"] = cls.__name__
        return made

    def __setstate__(self, state: Any) -> None:
        if isinstance(state, list):
            self.clear()
            self.update(zip(_PICKLED_INFO_FIELDS, cast(list[Any], state), strict=True))
        else:  # The state of a class with slots is (None, values).
            self.update(state[1])


@cache
def _placeholder_class(name: str) -> type:
    return type(name, (_Pickled,), {})


def _enum_value(_: type, name: str) -> str:
    """Stand in for `getattr`, through which Python 3.11.2 pickles an enum's member. Its value is its name."""
    return name.lower()


class _Unpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        if (module, name) == ("builtins", "getattr"):
            return _enum_value
        if module.startswith("libra."):
            return _placeholder_class(name)
        if (module.partition(".")[0], name) not in _NUMBERS:
            raise ValueError(f"it names {module}.{name}")
        return super().find_class(module, name)


def pickled_entries(file: BufferedReader) -> Iterator[Any]:
    """Yield the header and controller steps of a pickled (version 1) event journal, as JSON-style dicts."""
    with suppress(EOFError, pickle.UnpicklingError):  # The last entry may be truncated.
        info, files = _Unpickler(file).load()
        yield {"info": info, "files": {name: b64encode(each).decode() for name, each in files.items()}}
        while True:
            yield _Unpickler(file).load()


def is_pickled(file: BufferedReader) -> bool:
    """Return whether a run's event journal is in the old pickle format, without advancing the file position."""
    return file.peek(1).startswith(pickle.PROTO)
