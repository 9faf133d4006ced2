"""Token log-probs from a transformers model, materializing logits one chunk of tokens at a time."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from types import SimpleNamespace
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from executor.trainer.batch import RAW, Softmax
from executor.trainer.common.kernels import VocabLogprobs
from executor.trainer.common.loss import on_device, restricted
from executor.trainer.fsdp import attention
from executor.trainer.models.any_family import random_sample
from executor.trainer.packing import Packed, Packer
from libra.config.executor.trainer import TrainerConfig
from libra.cost.training.memory import FSDP_CHUNK_TOKENS

_WHOLE_VOCABULARY: Final = SimpleNamespace(rank=lambda: 0, size=lambda: 1)
_PROBE_LOGITS: Final = (2.0**-40, 2.0**40)
"""Two test logits: one too small for any soft cap to affect, and one that saturates every cap."""


@contextmanager
def computing(module: nn.Module, forward: Callable[..., Any]) -> Iterator[None]:
    """Temporarily replace a module's `forward`. Its hooks, such as FSDP's, still run."""
    module.forward = forward
    try:
        yield
    finally:
        del module.forward


class _Hidden(tuple[Tensor]):
    """A mock decoder output that contains only hidden states."""

    def __getattr__(self, name: str) -> Tensor | None:
        return self[0] if name == "last_hidden_state" else None


def _scale_and_cap(model: Any, decoder: nn.Module, head: nn.Module) -> tuple[float, float | None]:
    """Measure the scale and soft cap that the model applies to its logits, without needing weights."""
    hidden = torch.tensor(_PROBE_LOGITS, dtype=torch.float64, device="cpu").view(1, 2, 1)
    vocab_size = model.config.get_text_config().vocab_size
    with ExitStack() as stack:
        stack.enter_context(computing(head, lambda rows: rows.repeat(1, 1, vocab_size)))
        for each in model.modules():
            if decoder in each.modules() and head not in each.modules():
                stack.enter_context(computing(each, lambda *_, **__: _Hidden([hidden])))
        small, large = model(input_ids=hidden.new_zeros(1, 2, dtype=torch.long)).logits[0, :, 0].tolist()
    scale = small / _PROBE_LOGITS[0]
    return scale, large if large < scale * _PROBE_LOGITS[1] / 2 else None


def _size(module: nn.Module) -> int:
    return sum(each.numel() for each in module.parameters())


class Scorer(nn.Module):
    """The FSDP root module, which computes token log-probs with a model's text decoder and output layer."""

    def __init__(self, model: Any, config: TrainerConfig) -> None:
        super().__init__()
        decoder, head = model.get_decoder(), model.get_output_embeddings()
        while head in decoder.modules():  # Some models return themselves as their decoder.
            decoder = max((each for each in decoder.children() if each is not head), key=_size)
        self.decoder, self.head, self._text = decoder, head, model.config.get_text_config()
        lists = [each for each in decoder.modules() if isinstance(each, nn.ModuleList)]
        self.layers: list[Any] = list(max(lists, key=_size))
        self._scale, self._cap = _scale_and_cap(model, decoder, head)
        self._chunk_tokens = config.logits_chunk_tokens or FSDP_CHUNK_TOKENS
        self._fused = config.attention == "flash"

    @property
    def attention(self) -> str:
        """The name of the model's current attention implementation."""
        return self._text._attn_implementation

    @property
    def can_pack(self) -> bool:
        """Whether the model uses Libra's attention, which isolates packed sequences from each other."""
        return self.attention in (attention.NAME, attention.READING_WINDOWS)

    @torch.no_grad()
    def use_attention(self, name: str) -> None:
        """Switch the model's attention implementation.

        All ranks must select Libra's packed attention together, because that runs a forward pass to detect
        each layer's sliding window.
        """
        if name == attention.NAME:
            self._text._attn_implementation = attention.READING_WINDOWS
            self(Packer(2).pack([random_sample(np.random.default_rng(0), 1, 2)])[0], RAW, True)
        self._text._attn_implementation = name

    def forward(self, batch: Packed, softmax: Softmax, padded: bool) -> tuple[Tensor, Tensor]:
        """Return the log-probs and entropies of a micro-batch's scored tokens.

        If `padded`, each sequence gets its own row instead of being packed.
        """
        lengths, tokens, positions, scored = batch.query_lengths, batch.tokens, batch.positions, batch.rows
        numbers = np.repeat(np.arange(len(lengths)), lengths)
        if padded:  # Pad on the right, where no real token attends.
            tokens = np.zeros((len(lengths), max(lengths)), np.int64)
            firsts = positions[np.cumsum([0, *lengths[:-1]])]
            columns = positions - firsts[numbers]
            tokens[numbers, columns] = batch.tokens
            scored = (numbers * max(lengths) + columns)[scored]
            positions, lengths = firsts[:, None] + np.arange(max(lengths)), (max(lengths),) * len(lengths)
        inputs: dict[str, Any] = {}
        if self.can_pack:
            inputs = {"libra_lengths": lengths, "libra_fused": self._fused}
            ends = on_device(np.cumsum([0, *lengths], dtype=np.int32))
            inputs |= {"libra_ends": ends}
            if not padded:  # The optional kernels for recurrent layers read these.
                inputs |= {"cu_seq_lens_q": ends, "seq_idx": on_device(numbers.astype(np.int32))[None]}
        hidden = self.decoder(
            input_ids=on_device(np.atleast_2d(tokens)),
            position_ids=on_device(np.atleast_2d(positions)),
            use_cache=False,
            **inputs,
        ).last_hidden_state
        return self._score(
            hidden.flatten(0, 1).index_select(0, on_device(scored)), on_device(batch.targets), softmax
        )

    def _score(self, rows: Tensor, targets: Tensor, softmax: Softmax) -> tuple[Tensor, Tensor]:
        """Score hidden states in chunks, recomputing all but the last chunk's logits in the backward pass."""

        def score(rows: Tensor, targets: Tensor) -> Any:
            logits = self.head(rows)
            if self._cap:  # Scale in float32, because bfloat16 would round the logits a second time.
                capped = torch.tanh(logits.float() * (self._scale / self._cap))
                logits = capped * (self._cap / softmax.temperature)
            elif self._scale != softmax.temperature:
                logits = logits.float() * (self._scale / softmax.temperature)
            if softmax.allowed_token_ids:
                logits = restricted(logits, softmax.allowed_token_ids)
            return VocabLogprobs.apply(logits, targets, _WHOLE_VOCABULARY)

        # Every weight still needs a gradient, because all ranks take part in its reduction.
        if not len(rows):
            nothing = self.head(rows).sum(-1).float()
            return nothing, nothing.detach()
        *earlier, last = zip(rows.split(self._chunk_tokens), targets.split(self._chunk_tokens), strict=True)
        scored: list[Any] = [
            checkpoint(score, *chunk, use_reentrant=False, preserve_rng_state=False) for chunk in earlier
        ]
        logprobs, entropies = (torch.cat(parts) for parts in zip(*scored, score(*last), strict=True))
        return logprobs, entropies.detach()
