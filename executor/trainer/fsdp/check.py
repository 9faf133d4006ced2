"""A startup check that picks the fastest way to run a model without changing its log-probs.

The baseline is the unmodified transformers forward pass on the same shards. All ranks score the same tokens,
so they fail together. The check changes no weights and uses no global RNG.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, Final

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from executor.trainer.batch import RAW, Sample
from executor.trainer.common.loss import on_device
from executor.trainer.fsdp import attention
from executor.trainer.fsdp.loading import ShardedModel, cause_of, local, refusing
from executor.trainer.fsdp.scorer import computing
from executor.trainer.models.any_family import MAX_PROBE_ERROR, PROBE_TOKENS, random_sample, short_tokens
from executor.trainer.packing import Packed, Packer
from libra.core.errors import UserError

_ROUNDING_TOLERANCE: Final = {"float32": 1e-4, "bfloat16": 0.1}
"""The rounding tolerance for the mean difference between packed and unpacked log-probs."""
_LEAK_TOLERANCE: Final = 1e-4
"""The tolerance for the mean log-prob difference between two same-shape packed passes, which round alike."""
_RANDOM_ADAPTER_NORM: Final = 0.2
"""The norm of a random adapter, relative to that of the matrix that it adapts."""


class ModelCheck:
    """A check that the trainer's log-probs match the unmodified model's on random test sequences.

    Args:
        length: The token count of the longest test sequence.
        longest: The maximum sequence length in training.
    """

    def __init__(self, model: ShardedModel, vocab_size: int, length: int, longest: int, group: Any) -> None:
        self._model, self._longest, self._group = model, longest, group
        self._scorer: Any = model.scorer
        self._dtype = str(model.dtype).removeprefix("torch.")
        rng, count = np.random.default_rng(0), short_tokens(length)
        long = random_sample(rng, vocab_size, length)
        self._long = replace(long, loss_mask=np.arange(length) >= max(1, length - PROBE_TOKENS))
        # The short probe is a prefix of the long one, so one causal pass gives the log-probs of both.
        self._short = replace(random_sample(rng, vocab_size, count), tokens=long.tokens[:count])
        self._others = [random_sample(rng, vocab_size, count) for _ in range(2)]

    @torch.no_grad()
    def choose(self, folder: str) -> tuple[bool, tuple[str, ...]]:
        """Switch the model to the fastest attention implementation that gives correct log-probs.

        Returns:
            Whether sequences must be padded instead of packed, and a note that tells the user why.

        Raises:
            UserError: If no implementation is correct.
        """
        scorer = self._scorer
        candidates = [(attention.NAME, False), (attention.NAME, True)] * scorer.can_pack
        why = "this model's attention takes no packed sequences"
        with refusing(folder, "its own forward pass fails"):
            wanted = self._native_logprobs(self._model.own_attention)
        for name, padded in (*candidates, (self._model.own_attention, True)):
            if fault := self._failure_reason(name, padded, wanted):
                why = fault
                continue
            scorer.reshard()
            slower = "" if name == attention.NAME else f" and transformers' {name} attention"
            return padded, (f"the trainer gives each sequence a padded row{slower}, because {why}",) * padded
        raise UserError(
            f"model {folder}: the trainer cannot compute this model's logits, because {why}; use another model"
        )

    def _native_logprobs(self, name: str) -> Tensor:
        """Score the test tokens with the unmodified model, using transformers' attention `name`.

        The result covers only the end of the long test sequence, followed by the short one.
        """
        places = np.concatenate([np.flatnonzero(each.loss_mask) for each in (self._long, self._short)])
        tokens, rows = on_device(self._long.tokens.astype(np.int64)), on_device(places - 1)
        self._scorer.use_attention(name)
        with (
            self._scorer.head.register_forward_pre_hook(lambda _, given: given[0].index_select(1, rows)),
            computing(self._scorer, lambda ids: self._model.model(input_ids=ids, use_cache=False).logits),
        ):
            # On CUDA, torch 2.11 fails if the FSDP root gets no inputs.
            logits = self._scorer(tokens[None])[0]
        return logits.float().log_softmax(-1).gather(1, tokens[rows + 1, None])[:, 0]

    def _failure_reason(self, name: str, padded: bool, wanted: Tensor) -> str:
        """Return why this attention and padding mode gives wrong log-probs, or "" if it is correct."""
        try:
            self._scorer.use_attention(name)
            return self._describe_mismatch(padded, wanted)
        except Exception as error:
            return f"a {'padded' if padded else 'packed'} pass fails ({cause_of(error)})"

    def _describe_mismatch(self, padded: bool, wanted: Tensor) -> str:
        count = len(self._short.tokens)

        def short_in(batch: Packed, padded: bool) -> Tensor:
            return self._scorer(batch, RAW, padded)[0][1 - count :]

        # Put one neighbor at the end of the context window, where some models rescale all positions in a
        # batch.
        near, far = (self._pack_with_short_probe(other) for other in self._others)
        far = replace(far, positions=far.positions + np.repeat([self._longest - count, 0], count))
        beside_far = short_in(far, padded)
        if not padded:
            packed = short_in(near, False)
            gaps = self._mean_abs_diffs((packed, short_in(near, True)), (packed, beside_far))
            if gaps[0] > _ROUNDING_TOLERANCE[self._dtype] or gaps[1] > _LEAK_TOLERANCE:
                return f"packing changes this model's log-probs by {max(gaps):.2g} on average"
        found = torch.cat([self._scorer(self._pack_with_short_probe(self._long), RAW, padded)[0], beside_far])

        def gap_to(own: Tensor) -> float:
            sizes = [len(own) - count + 1, count - 1, count - 1]
            return max(
                self._mean_abs_diffs(
                    *zip(found.split(sizes), (*own.split(sizes[:2]), own[1 - count :]), strict=True)
                )
            )

        if (gap := gap_to(wanted)) <= MAX_PROBE_ERROR[self._dtype]:
            return ""
        # transformers' default attention omits soft-capping. Eager attention has it, but with more rounding
        # error.
        name, eager = self._scorer.attention, self._native_logprobs("eager")
        self._scorer.use_attention(name)
        if gap_to(eager) <= MAX_PROBE_ERROR[self._dtype]:
            return ""
        return f"a faster pass differs from the model's own by {gap:.2g} in the mean log-prob"

    def _pack_with_short_probe(self, first: Sample) -> Packed:
        return Packer(2 * len(first.tokens)).pack([first, self._short], weights=np.ones(2))[0]

    def _mean_abs_diffs(self, *pairs: tuple[Tensor, Tensor]) -> list[float]:
        """Return each pair's mean absolute difference, maximized over ranks."""
        gaps = torch.stack([(one - other).abs().mean() for one, other in pairs]).cpu().nan_to_num(torch.inf)
        dist.all_reduce(gaps, dist.ReduceOp.MAX, group=self._group)
        return gaps.tolist()


@contextmanager
def random_adapter(model: ShardedModel) -> Iterator[None]:
    """Temporarily randomize the LoRA weights, changing each adapted matrix by the same relative norm."""
    assert model.adapter is not None
    kept = {name: local(each).clone() for name, each in model.trained.items()}
    generator = torch.Generator().manual_seed(dist.get_rank())
    try:
        for name, weight in model.parameters.items():
            if name.endswith(".base_layer.weight"):
                a, b = (model.trained[each] for each in model.adapter.matrices(name.rsplit(".", 2)[0]))
                (rank, inputs), rows = a.shape, local(weight)
                typical = torch.linalg.vector_norm(rows).float() / max(1, rows.numel()) ** 0.5
                size = typical * _RANDOM_ADAPTER_NORM * (inputs / rank) ** 0.5 / model.adapter.scale
                for own, deviation in ((local(a), inputs**-0.5), (local(b), size)):
                    own.copy_(torch.randn(own.shape, generator=generator, device="cpu")).mul_(deviation)
        yield
    finally:
        for name, values in kept.items():
            local(model.trained[name]).copy_(values)
