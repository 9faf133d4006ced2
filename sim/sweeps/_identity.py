"""Identifies a sweep by all that its cells are computed from, and refuses a folder that was made from anything else.

`sweep.json` has what is known at the start: each arm's settings, the files that resolving it reads, in their order,
and the code. A cell's `host.json` has the files that turned up only while it ran, such as a policy's own table.
"""

import json
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from libra.config._key_tree import dotted, leaves
from libra.config.document import Document
from libra.config.resolve import Resolved, hash_tree, policy_hash
from libra.core._parts import ANOTHER_OUT, FRESH, option
from libra.core.errors import Text, UserError
from libra.record.directory import read_json
from libra.record.versions import stored_version
from libra.system._usercode.reads import Reads, digest_of, watching_reads
from sim.sweeps._choices import without_site as without_site  # released under this module
from sim.sweeps.config import CELLS, SWEEP_FILE, SWEEP_VERSION
from sim.sweeps.grid import Cell, Grid, declared_files, entries_of

SAMPLES_TRACES: Final = "samples_traces"
"""A key of `sweep.json`. A sweep without it began with traces in file order."""
AUTHORS_RULES: Final = "cmlfq_has_its_authors_rules"
"""Another. A sweep without it began under the earlier defaults of `cmlfq`."""
_BEGIN_ANEW: Final = (ANOTHER_OUT, ", or ", FRESH, ", which deletes its finished cells")


@dataclass(frozen=True, slots=True)
class Identity:
    """arms_hash: of each arm's settings and the contents of its files. It holds no path, so a project may move.

    settings, policies, files: digests by name, from which a refusal says what has changed.
    """

    arms_hash: str = ""
    settings: Mapping[str, str] = field(default_factory=dict)
    policies: Mapping[str, str] = field(default_factory=dict)
    files: Mapping[str, str] = field(default_factory=dict)


def identity_of(grid: Grid, document: Document) -> Identity:
    """Describe the inputs as they are now. The seeds of an arm share them. Raises UserError."""
    arms: dict[str, list[str]] = {}
    files: dict[str, str] = {}
    resolved: list[Resolved] = []
    for cell in grid.cells:
        if cell.seed != grid.cells[0].seed:
            continue
        with watching_reads() as reads:
            resolved.append(cell.resolve())
        own = dict.fromkeys([*reads.files(), *_declared(resolved[-1])])
        files |= {path: digest_of(path) for path in own if path not in files}
        arms[cell.name] = [hash_tree(without_site(cell.document)), *(files[path] for path in own)]
    policies = {each.kind: policy_hash(each) for each in entries_of(resolved) if each.is_own}
    return Identity(
        hash_tree([arms, dict(grid.baseline)]), dict(_settings(without_site(document))), policies, files
    )


def began_in_file_order(directory: Path) -> bool:
    """Whether the folder holds a sweep whose seeds do not sample a trace unless the experiment says so."""
    return _began_without(directory, SAMPLES_TRACES)


def began_under_earlier_rules(directory: Path) -> bool:
    """Whether the folder holds a sweep in which `cmlfq` has its earlier defaults."""
    return _began_without(directory, AUTHORS_RULES)


def _began_without(directory: Path, key: str) -> bool:
    with suppress(OSError, TypeError, ValueError):  # `check_same` explains a file that cannot be read.
        return not {**json.loads((directory / SWEEP_FILE).read_bytes())}.get(key)
    return False


def further_files(resolved: Resolved, reads: Reads, frozen: Mapping[str, str], sweep: Path) -> dict[str, str]:
    """Return the digests of the files that a cell has read besides those of `frozen`, which the sweep began with.

    Raises UserError if one of its files has changed since the sweep began, or since the cell read it.
    """
    read = [path for path in reads.files() if not Path(path).is_relative_to(os.path.abspath(sweep))]
    known = (*(path for path in reads.opened if path in frozen), *_declared(resolved))
    digests = {path: digest_of(path) for path in (*read, *known)}
    for path, digest in digests.items():
        if reads.has_changed(path) or digest != frozen.get(path, digest):
            raise UserError(f"{path} is not what the sweep began with; restore it, or start the sweep again")
    return {path: digest for path, digest in digests.items() if path not in frozen}


def check_same(file: Path, described: Mapping[str, Any], grid: Grid, allow_code_change: bool) -> str:
    """Raise UserError unless `file` describes this sweep. Returns a warning about other code, or an empty string."""
    try:
        found = {**json.loads(file.read_bytes())}
    except (OSError, TypeError, ValueError) as error:
        raise UserError(
            "cannot be read as JSON", place=file, fix=("remove the folder or ", ANOTHER_OUT)
        ) from error
    stored_version(found, file, newest=SWEEP_VERSION)
    before, now = (Identity(**each.get("inputs", {})) for each in (found, described))
    if what := _other_input(found, described, before, now) or _changed_further_file(file.parent):
        raise UserError(("holds the sweep of ", what), place=file.parent, fix=_BEGIN_ANEW)
    if found.get("code_hash") == described["code_hash"]:
        return ""
    other_code = f"{file.parent}: holds the sweep of another version of the code"
    if edited := _first_change(before.policies, now.policies):
        other_code += f" ({edited} was edited)"
    if allow_code_change or all(_is_up_to_date(file.parent, cell) for cell in grid.cells):
        return f"{other_code}; its finished cells are kept and do not reflect later changes"
    raise UserError(
        other_code,
        fix=("add ", option("allow_code_change", True), " to keep its cells and run the rest, ", _BEGIN_ANEW),
    )


def _other_input(
    found: Mapping[str, Any], described: Mapping[str, Any], before: Identity, now: Identity
) -> Text:
    """Say which input differs. Released sweeps have no `Identity`, but only the hashes."""
    if found.get("experiment_hash") != described["experiment_hash"]:
        key = _first_change(before.settings, now.settings)
        return f"another experiment ({key} differs)" if key else "another experiment"
    if found.get("level") != described["level"]:
        return "another level of recording (", option("record", found.get("level")), ")"
    same_arms = before.arms_hash == now.arms_hash or not (before.arms_hash and now.arms_hash)
    if same_arms and found.get("trace_hash") == described["trace_hash"]:
        return ""
    if path := _first_change(before.files, now.files):
        return f"another content of {path}"
    return "another content of the workload's files" if same_arms else "another order of sweep.axes"


def _changed_further_file(directory: Path) -> str:
    hosts = sorted((directory / CELLS).glob("[!.]*/host.json"))
    recorded = dict.fromkeys(entry for host in hosts for entry in read_json(host).get("files", {}).items())
    for path, digest in recorded:
        if digest_of(path) != digest:
            return f"another content of {path}"
    return ""


def _first_change(before: Mapping[str, str], now: Mapping[str, str]) -> str:
    changed = (name for name in (*now, *before) if before.get(name) != now.get(name))
    return next(changed, "") if before else ""


def _is_up_to_date(directory: Path, cell: Cell) -> bool:
    """Whether the cell is finished, and none of the user's own policies has been edited since."""
    try:
        recorded = json.loads((directory / CELLS / cell.name / "manifest.json").read_bytes())["policies"]
    except (OSError, ValueError, KeyError):
        return False
    resolved = cell.resolve()
    own = [role for role, chosen in resolved.policies.items() if chosen.entry.is_own]
    return not resolved.changed_policies({role: recorded.get(role, "") for role in own})


def _declared(resolved: Resolved) -> Sequence[str]:
    return [os.path.abspath(path) for path in declared_files(resolved)]


def _settings(tree: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield a short digest of each value, down to the third level of keys."""
    return ((dotted(path), hash_tree(value)[:12]) for path, value in leaves(tree, _is_upper_section))


def _is_upper_section(path: tuple[str, ...], value: Any) -> bool:
    return isinstance(value, dict) and bool(value) and dotted(path[:-1]).count(".") < 1
