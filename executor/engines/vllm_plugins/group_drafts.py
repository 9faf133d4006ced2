"""A vLLM worker plugin that lets n-gram speculation draft from tokens supplied by the driver.

Only the choice of drafts changes. vLLM verifies them as usual, so the sampling distribution is unchanged.

The tokens lie in a fixed-size store on the device. It never synchronizes with the device, which preserves
asynchronous scheduling. Results are deterministic, because all ranks of an engine must draft the same tokens.
Lookups compare the actual tokens, so a hash collision or an overwritten entry only loses a draft.
"""

# pyright: reportMissingImports=false

import base64
import random
import re
from typing import Any, Final

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from executor.system.error_text import first_line
from libra.cost.serving.group_drafts import NGRAM_SIZES, WINDOW_TOKENS

_RING_BITS: Final = 22
_INDEX_BITS: Final = 25
"""With four bytes for each entry, the ring and the index take 144 MiB."""

_PROMPT: Final = re.compile(r"\.prompt(\d+)")
"""A pattern that extracts the prompt number from a request id."""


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


class _Proposer:
    """A wrapper around the `propose` method of a vLLM n-gram proposer."""

    def __init__(self, stock: Any, pool: DraftPool) -> None:
        self.pool = pool
        self._stock, self._propose = stock, stock.propose
        self._names: list[str] = []
        self._numbers: dict[str, int] = {}
        self._prompts = pool.on_device(np.zeros(0, np.int64))

    def _prompts_of(self, names: list[str]) -> Tensor:
        """Return the prompt id embedded in each request id of `names`, or 0 if there is none.

        The result is cached, since the batch rarely changes between steps.
        """
        if names != self._names:
            known = self._numbers
            self._numbers = {name: known[name] if name in known else _prompt_of(name) for name in names}
            self._names = list(names)
            self._prompts = self.pool.on_device(np.array([self._numbers[name] for name in names], np.int64))
        return self._prompts


def _prompt_of(name: str) -> int:
    found = _PROMPT.search(name)
    return int(found[1]) % 2**31 if found else 0


class _DeviceProposer(_Proposer):
    """A wrapper that lets vLLM's `ngram_gpu` speculation also draft from other requests' tokens."""

    @torch.inference_mode()
    def __call__(self, input_batch: Any, *args: Any, **kwargs: Any) -> Tensor:
        own = self._propose(input_batch, *args, **kwargs)
        if kwargs.get("dummy_run") or kwargs.get("num_speculative_tokens") == 0:
            return own
        stock, rows = self._stock, input_batch.idx_mapping
        # vLLM scores a match as n * (max_model_len + 1) + position + 1, and no match as 0.
        scores, base = (stock.scratch[: len(own)].amax(1) - 1).clamp_(min=0), stock.max_model_len + 1
        states = stock.req_states
        is_better, drafts = self.pool.lookup(
            states.all_token_ids.gpu,
            rows,
            states.total_len.gpu[rows],
            scores // base + scores % base,
            self._prompts_of(input_batch.req_ids),
        )
        return torch.where(is_better[:, None], drafts.clamp_(min=0), own)


class _HostProposer(_Proposer):
    """A wrapper that lets vLLM's CPU `ngram` speculation also draft from other requests' tokens."""

    def __init__(self, runner: Any, pool: DraftPool) -> None:
        super().__init__(runner.drafter, pool)
        self._runner = runner

    @torch.inference_mode()
    def __call__(
        self, length: int, sampled: list[list[int]], counts: NDArray[Any], tokens: NDArray[Any], **kwargs: Any
    ) -> list[list[int]]:
        own: list[list[int]] = self._propose(length, sampled, counts, tokens, **kwargs)
        rows = [row for row, new in enumerate(sampled) if new]
        if not length or not rows:
            return own
        stock, names = self._stock, self._runner.input_batch.req_ids
        sources = [
            _draft_source_position(tokens[row, : counts[row]], stock.max_n) if own[row] else 0 for row in rows
        ]
        is_better, drafts = self.pool.lookup(
            torch.from_numpy(tokens),
            torch.tensor(rows),
            torch.from_numpy(counts[rows]),
            torch.tensor(sources),
            self._prompts_of([names[row] for row in rows]),
        )
        for row, wins, draft in zip(rows, is_better.tolist(), drafts.tolist(), strict=True):
            if wins:
                end = next((place for place, token in enumerate(draft) if token < 0), length)
                own[row] = draft[: min(end, length, stock.max_model_len - counts[row])]
        return own


def _draft_source_position(context: NDArray[Any], longest: int) -> int:
    """Return the position that vLLM's `ngram` proposer copied its draft from.

    That is just after the earliest occurrence of the longest matching n-gram.
    """
    ends = np.flatnonzero(context[:-1] == context[-1]) + 1
    for n in range(2, min(longest, len(context)) + 1):
        longer = ends[(ends >= n) & (context[ends - n] == context[-n])]
        if not len(longer):
            break
        ends = longer
    return int(ends[0])


def _install_proposer(runner: Any) -> _Proposer:
    pool = DraftPool(runner.device, runner.speculative_config.num_speculative_tokens)
    if stock := getattr(runner, "speculator", None):
        proposer = stock.propose = _DeviceProposer(stock, pool)
    else:
        proposer = runner.drafter.propose = _HostProposer(runner, pool)
    return proposer


class GroupDrafts:
    """A vLLM worker mixin that receives other sequences' tokens for use as speculative drafts.

    It is called through /collective_rpc, so all ranks update between the same two steps.
    """

    _libra_proposer: _Proposer | None = None

    @torch.inference_mode()
    def libra_add_drafts(self: Any, chunks: str) -> dict[str, str]:
        """Store tokens that other requests generated, as a source of speculative drafts.

        `chunks` is a base64-encoded int32 array for `DraftPool.add`. It may be empty on the first call, which
        allocates the storage.
        """
        try:
            self._libra_proposer = self._libra_proposer or _install_proposer(self.model_runner)
            if chunks:
                self._libra_proposer.pool.add(np.frombuffer(base64.b64decode(chunks), np.int32))
        except (AttributeError, RuntimeError, ValueError) as error:
            # `weight_sync` explains why this must not raise.
            return {"error": first_line(error)}
        return {}
