"""What cells are made from beside their experiment: code, policies, files.

A cell that runs hours later, or on another machine, may find other ones than the sweep began with. Its record would
then carry the sweep's hashes and another code's results, so remote workers check first.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from libra.config.policies._pickling import is_from_main
from libra.config.policies.code import policy_code
from libra.config.resolve import Resolved, policy_hash
from libra.core.errors import UserError
from libra.policies.registry import PolicyEntry
from libra.record.host import code_hash
from sim.runner.provenance import PACKAGES
from sim.sweeps.grid import Cell, entries_of, file_digests


@dataclass(frozen=True, slots=True)
class Inputs:
    """digests: SHA-256 of each input, by the name that a message gives it."""

    digests: Mapping[str, str]

    @classmethod
    def of(cls, resolved: Sequence[Resolved]) -> "Inputs":
        """As they are here and now. Raises UserError for a file that cannot be read."""
        policies = {f"{each.role} policy {each.kind}": _source_digest(each) for each in entries_of(resolved)}
        return cls({"Libra's code": code_hash(PACKAGES), **policies, **file_digests(resolved)})

    def check_unchanged(self, cells: Sequence[Cell]) -> None:
        """Raise UserError where this process would make the cells from anything else."""
        for name, digest in Inputs.of([cell.resolve() for cell in cells]).digests.items():
            if self.digests.get(name) != digest:
                raise UserError(
                    f"{name} is not what the sweep began with; restore it, or start the sweep again"
                )


def _source_digest(entry: PolicyEntry) -> str:
    """The user's policy counts by its files, since a worker that has run a cell may have filled its caches.

    A class from a notebook has no file, and travels with the hash that its sender gave it.
    """
    has_files = entry.is_own and not is_from_main(entry.kind)
    return policy_code(entry).source_digest if has_files else policy_hash(entry)
