"""What cells are made from beside their experiment and the snapshot of their policies: Libra's code, and files.

A cell that runs hours later, or on another machine, may find other ones than the sweep began with. Its record would
then carry the sweep's hashes and another code's results, so remote workers check first.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from libra.config.resolve import Resolved
from libra.core.errors import UserError
from libra.record.host import code_hash
from sim.runner.provenance import PACKAGES
from sim.sweeps.grid import Cell, file_digests


@dataclass(frozen=True, slots=True)
class Inputs:
    """digests: SHA-256 of each input, by the name that a message gives it."""

    digests: Mapping[str, str]

    @classmethod
    def of(cls, resolved: Sequence[Resolved]) -> "Inputs":
        """As they are here and now. Raises UserError for a file that cannot be read."""
        return cls({"Libra's code": code_hash(PACKAGES), **file_digests(resolved)})

    def check_unchanged(self, cells: Sequence[Cell]) -> None:
        """Raise UserError where this process would make the cells from anything else."""
        for name, digest in Inputs.of([cell.resolve() for cell in cells]).digests.items():
            if self.digests.get(name) != digest:
                raise UserError(
                    f"{name} is not what the sweep began with; restore it, or start the sweep again"
                )
