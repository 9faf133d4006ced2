"""Collects the inputs that a simulation turned out to have while it ran, for its `host.json`."""

import os
from collections.abc import Iterator, Mapping
from pathlib import Path

from libra.config.key_tree import leaves
from libra.core.errors import UserError
from libra.job.resolved import Resolved, to_plain
from libra.policies.base import SHARED_SETTINGS
from libra.record.manifest import HostInfo
from libra.usercode.reads import Reads, digest_of
from libra.usercode.untracked import untracked_in_code, untracked_in_script
from sim.sweeps.identity import declared_paths
from sim.sweeps.isolation import Isolated


def own_settings(resolved: Resolved) -> Iterator[object]:
    """Yield every setting value of the user-defined policies, since any may be a file path."""
    for chosen in resolved.policies.values():
        if chosen.entry.is_own:
            tree = to_plain(chosen.config)
            own = {name: value for name, value in tree.items() if name not in SHARED_SETTINGS}
            yield from (value for _, value in leaves(own, lambda _, each: isinstance(each, dict | list)))


def host_of(own: Isolated, reads: Reads, frozen: Mapping[str, str], cells: Path) -> HostInfo:
    """Describe what a finished simulation read beyond the sweep's initial inputs.

    Args:
        frozen: The digests of the initial inputs, by path.
        cells: The folder of the simulations' records, whose files are no inputs.

    Raises:
        UserError: If a file has changed since the sweep started or since the simulation read it.
    """
    records = os.path.abspath(cells)
    read, rewritten = (
        [path for path in paths if not Path(path).is_relative_to(records)]
        for paths in (reads.files(), reads.rewritten())
    )
    known = (*(path for path in reads.opened if path in frozen), *declared_paths(own.resolved))
    digests = {path: digest_of(path) for path in (*read, *known)}
    for path, digest in digests.items():
        if reads.has_changed(path) or digest != frozen.get(path, digest):
            raise UserError(f"{path} is not what the sweep began with; restore it, or start the sweep again")
    files = {path: digest for path, digest in digests.items() if path not in frozen}
    return HostInfo(
        files=files,
        working_folder=os.getcwd() if files else "",
        untracked=next(_untracked_inputs(own, files, rewritten), ""),
        warnings=own.warnings(),
    )


def _untracked_inputs(own: Isolated, files: Mapping[str, str], rewritten: list[str]) -> Iterator[str]:
    """Yield the reasons why the simulation may have inputs that no digest covers."""
    for entry in own.digests:
        if name := untracked_in_code(entry.policy):
            yield f"{entry.kind} uses {name}"
        if not own.is_copy:  # An earlier simulation may have read a file for it.
            yield f"{entry.kind} cannot be copied for each cell"
    for path, digest in files.items():
        if digest and path.endswith(".py") and (name := untracked_in_script(Path(path))):
            yield f"{path} uses {name}"
    if own.digests:
        yield from (f"a policy reads and rewrites {path}" for path in rewritten)
