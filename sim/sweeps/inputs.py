"""Verifies that Libra's code and a sweep's input files have not changed since the sweep started.

A simulation that runs hours later, or on another machine, may see different versions. Its record would then
pair the sweep's hashes with results from other code, so remote workers check first. The config and the
policies are snapshotted separately.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from libra.core.errors import UserError
from libra.job.resolved import Resolved
from libra.record.host import code_hash
from sim.runner.provenance import PACKAGES
from sim.sweeps.grid import Cell, file_digests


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
