"""A vLLM worker plugin that lets n-gram speculation draft from tokens supplied by the driver.

Only the choice of drafts changes. vLLM verifies them as usual, so the sampling distribution is unchanged.
"""

# pyright: reportMissingImports=false

import base64
import re
from typing import Any, Final

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from executor.engines.vllm_plugins.draft_pool import DraftPool

_PROMPT: Final = re.compile(r"\.prompt(\d+)")
"""A pattern that extracts the prompt number from a request id."""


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
        except (
            AttributeError,
            RuntimeError,
            ValueError,
        ) as error:  # `weight_sync` explains why this must not raise.
            return {"error": str(error).partition("\n")[0] or type(error).__name__}
        return {}
