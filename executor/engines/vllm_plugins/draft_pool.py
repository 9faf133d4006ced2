"""A fixed-size, on-device store of other sequences' tokens for n-gram speculative decoding.

No method synchronizes with the device, which preserves asynchronous scheduling. Results are deterministic,
because all ranks of an engine must draft the same tokens. Lookups compare the actual tokens, so a hash
collision or an overwritten entry only loses a draft.
"""

# pyright: reportMissingImports=false

import random
from typing import Any, Final

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from libra.cost.serving.group_drafts import NGRAM_SIZES, WINDOW_TOKENS

_RING_BITS: Final = 22
_INDEX_BITS: Final = 25
"""With four bytes for each entry, the ring and the index take 144 MiB."""


class DraftPool:
    """A ring buffer of recently generated tokens that supplies drafts for speculative decoding.

    A hash table maps each n-gram to a place where it occurred. The tokens that followed it there are the
    draft. A stored position is the start of the context window before the draft.
    """

    def __init__(
        self,
        device: torch.device,
        longest_draft: int,
        ring_bits: int = _RING_BITS,
        index_bits: int = _INDEX_BITS,
    ) -> None:
        self._device = device
        self._capacity, self._end, self._index_bits = 2**ring_bits, 0, index_bits
        width = WINDOW_TOKENS + longest_draft
        self._ring = torch.full((self._capacity + width,), -1, dtype=torch.int32, device=device)
        self._spans = self._ring.unfold(0, width, 1)
        self._index = torch.zeros(2**index_bits, dtype=torch.int32, device=device)
        rng = random.Random(0)
        factors = np.array([rng.getrandbits(64) | 1 for _ in range(WINDOW_TOKENS + 1)], np.uint64).view(
            np.int64
        )
        sizes = np.array(NGRAM_SIZES * 2)
        self._factors = self.on_device(factors[1:])
        self._prompt_factors = self.on_device(factors[0] * np.repeat([1, 0], len(NGRAM_SIZES)))
        self._last_terms = self.on_device(sizes - 1)
        self._latest_miss = self.on_device(WINDOW_TOKENS - sizes)
        self._places = self.on_device(np.arange(1, WINDOW_TOKENS + 1))
        self._offsets = self.on_device(np.arange(-WINDOW_TOKENS, 0))

    def on_device(self, values: NDArray[Any]) -> Tensor:
        """Copy an array to the device without waiting for queued kernels."""
        tensor = torch.tensor(values)
        return (
            tensor.pin_memory().to(self._device, non_blocking=True) if self._device.type == "cuda" else tensor
        )

    def add(self, chunks: NDArray[np.int32]) -> None:
        """Store newly generated tokens, and index them by the n-grams that precede them.

        Args:
            chunks: Concatenated pieces of sequences. Each piece is its prompt's id, negated to mark the
                start, then `WINDOW_TOKENS` tokens of context, then the new tokens.
        """
        heads = np.flatnonzero(chunks < 0)
        head_of = np.repeat(heads, np.diff(heads, append=len(chunks)))
        sampled = np.flatnonzero(np.arange(len(chunks)) - head_of > WINDOW_TOKENS)
        if self._end + len(chunks) > self._capacity:
            self._end = 0
        start, self._end = self._end, self._end + len(chunks)
        self._ring[start : self._end + 1] = self.on_device(np.append(chunks, np.int32(-1)))
        positions = self.on_device((start + sampled - WINDOW_TOKENS).astype(np.int32))
        prompts = self.on_device(-chunks[head_of[sampled]])
        slots = self._slots(self._spans[positions, :WINDOW_TOKENS], prompts)
        # A plain scatter would be nondeterministic if several writes hit one slot.
        self._index.index_fill_(0, slots.flatten(), 0)
        self._index.scatter_reduce_(0, slots.flatten(), positions[:, None].expand_as(slots).flatten(), "amax")

    def lookup(
        self, tokens: Tensor, rows: Tensor, lengths: Tensor, sources: Tensor, prompts: Tensor
    ) -> tuple[Tensor, Tensor]:
        """Find stored tokens that could continue each sequence, as a speculative draft.

        Args:
            tokens: The token ids of all sequences, one per row.
            rows: The rows of `tokens` to draft for.
            sources: For each sequence, the position in its own context from which vLLM copied a draft, or 0.

        Returns:
            A mask of the sequences that match a longer n-gram in the pool than in their own context, and the
                pool's drafts. A negative token ends a draft, marking the end of the stored tokens.
        """
        ends = torch.stack((lengths, sources), 1)
        windows = tokens[rows[:, None, None], (ends[:, :, None] + self._offsets).clamp_(min=0)]
        last = windows[:, :1]
        spans = self._spans[self._index[self._slots(last[:, 0], prompts)]]
        # The 1-based position of the last mismatch in each window; 0 is a full match.
        misses = ((torch.cat((windows[:, 1:], spans[:, :, :WINDOW_TOKENS]), 1) != last) * self._places).amax(
            2
        )
        own = misses[:, 0].masked_fill(sources == 0, WINDOW_TOKENS)
        pooled = misses[:, 1:]
        # `min` returns the first of equal values, so matches from the same prompt win ties.
        best, choice = pooled.masked_fill(pooled > self._latest_miss, WINDOW_TOKENS).min(1)
        drafts = spans[:, :, WINDOW_TOKENS:]
        return best < own, drafts.gather(1, choice[:, None, None].expand(-1, 1, drafts.shape[2]))[:, 0]

    def _slots(self, windows: Tensor, prompts: Tensor) -> Tensor:
        """Return the hash table slots of the n-grams that end each window of tokens.

        Each n-gram gets two multiply-shift hashes: one includes the id of its sequence's prompt, and one does
        not.
        """
        sums = (windows.flip(1) * self._factors).cumsum(1)[:, self._last_terms]
        hashes = sums + prompts[:, None] * self._prompt_factors
        return (hashes >> (64 - self._index_bits)) & (len(self._index) - 1)
