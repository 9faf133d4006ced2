"""Detection of shared prompt prefixes from block hashes, such as Mooncake's `hash_ids`."""

import numpy as np

from libra.core.error_parts import Key
from libra.core.errors import UserError
from libra.system.tables.table import Table
from libra.workloads.table import Ints, Prefix


class BlockHashes:
    """An index for finding shared prompt prefixes from a trace's per-block token hashes (`hash_ids`).

    Raises:
        UserError: If most rows have too many or too few blocks for their prompt length.
    """

    def __init__(self, table: Table, prompt_tokens: Ints, block_tokens: int) -> None:
        self._offsets, self._ids = table.lists("hash_ids")
        self._prompt = prompt_tokens
        self._block_tokens = block_tokens
        # A radix tree. Each request owns its blocks from the point where it diverges from all earlier
        # requests.
        self._branches: dict[tuple[int, int, int], tuple[int, int]] = {}
        sizes = np.diff(self._offsets)
        misfits = (sizes > 0) & (np.abs(sizes - prompt_tokens / block_tokens) > 1)
        self.num_misfits = int(misfits.sum())
        if 2 * self.num_misfits > np.count_nonzero(sizes):
            likely = 2 ** round(np.log2(max(1.0, float(np.median(prompt_tokens[misfits] / sizes[misfits])))))
            row = int(np.argmax(misfits))
            raise UserError(
                f"{table.path}, {table.unit} {table.lines[row]}: {sizes[row]} hash_ids do not fit "
                f"{prompt_tokens[row]} tokens in blocks of {block_tokens}",
                fix=("set ", Key("workload.block_tokens"), f", probably to {likely}"),
            )

    def common_blocks(self, row: int, other: int) -> int:
        """Return how many leading token blocks the prompts of two trace rows have in common."""
        mine, theirs = self._hashes_of(row), self._hashes_of(other)
        length = min(len(mine), len(theirs))
        differing = np.flatnonzero(mine[:length] != theirs[:length])
        return int(differing[0]) if len(differing) else length

    def link(self, row: int, chain: int) -> Prefix:
        """Index the request at `row`, and return the prompt prefix that it shares with earlier requests.

        Args:
            chain: The request's id, by which later requests' prefixes will refer to it.
        """
        ids = self._hashes_of(row)
        parts: list[tuple[int, int]] = []
        owner, depth, tokens = -1, 0, 0
        while depth < len(ids):
            owner, owner_chain = self._branches.setdefault((owner, depth, int(ids[depth])), (row, chain))
            if owner == row:
                break
            depth = self.common_blocks(row, owner)
            end = min(depth * self._block_tokens, int(self._prompt[row]), int(self._prompt[owner]))
            if end > tokens:
                parts.append((owner_chain, end - tokens))
                tokens = end
        return tuple(parts)

    def _hashes_of(self, row: int) -> Ints:
        return self._ids[self._offsets[row] : self._offsets[row + 1]]
