"""The forward and backward passes of the FSDP trainer backend.

Every backward pass reduce-scatters its gradients, so all ranks must run the same number of micro-batches.

A startup check picks the fastest way to run a model without changing its log-probs. The baseline is the unmodified
transformers forward pass on the same shards. All ranks score the same tokens, so they fail together. The check
changes no weights and uses no global RNG.
"""

import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from datetime import timedelta
from functools import cached_property
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from executor.trainer.batch import RAW, Sample, Softmax
from executor.trainer.checkpoint_metadata import check_resumable, fsdp_facts, read_facts, write_facts
from executor.trainer.common.backend import Backend, RankPosition
from executor.trainer.common.blocks import writer
from executor.trainer.common.loss import Tokens, micro_batch_loss, on_device, total_sums
from executor.trainer.fsdp import attention
from executor.trainer.fsdp.loading import ShardedModel, cause_of, local, refusing
from executor.trainer.fsdp.optimizer import ShardAdam, read_state
from executor.trainer.fsdp.scorer import computing
from executor.trainer.fsdp.weights import ShardStream
from executor.trainer.models.any_family import (
    MAX_PROBE_ERROR,
    PROBE_TOKENS,
    probe_tokens,
    random_sample,
    short_tokens,
)
from executor.trainer.models.shape import ModelShape
from executor.trainer.packing import Packed, Packer, packer_of
from executor.trainer.spec import TrainerSpec
from libra.config.executor.trainer import OptimizerConfig, TrainerConfig
from libra.core.errors import UserError
from libra.cost.layers import target_names

_ROUNDING_TOLERANCE: Final = {"float32": 1e-4, "bfloat16": 0.1}
"""The rounding tolerance for the mean difference between packed and unpacked log-probs."""
_LEAK_TOLERANCE: Final = 1e-4
"""The tolerance for the mean log-prob difference between two same-shape packed passes, which round alike."""
_RANDOM_ADAPTER_NORM: Final = 0.2
"""The norm of a random adapter, relative to that of the matrix that it adapts."""


def init_ranks(config: TrainerConfig, timeout_s: float) -> RankPosition:
    """Create a CPU process group and return this rank's indices in a purely data-parallel layout.

    The default process group must exist.
    """
    rank, control = dist.get_rank(), dist.new_group(backend="gloo", timeout=timedelta(seconds=timeout_s))
    return RankPosition(rank, 0, rank, dist.get_world_size(), 0, 1, control)


class FsdpBackend(Backend):
    """A trainer backend with this rank's FSDP shards of the policy and its adapter or reference model."""

    def __init__(
        self, spec: TrainerSpec, place: RankPosition, shape: ModelShape, adam: OptimizerConfig
    ) -> None:
        config, folder = spec.config, spec.model_path
        self.place, self.packer, self._settings = place, packer_of(config, shape), config.grpo
        self._spec, self._adam, self._facts = spec, adam, fsdp_facts(config, folder)
        device = torch.empty(0, device="cuda" if torch.cuda.is_available() else "cpu").device
        targets = target_names(layer for layer, _ in shape.modelled.kinds)
        self.policy = ShardedModel(folder, config, targets, device)
        self.reference = None
        if config.grpo.kl_coef > 0 and not config.lora:
            self.reference = ShardedModel(folder, config, [], device, frozen=True)
        self.notes = (*self.policy.notes, *self._check_model(shape))
        self.weights = list(self.policy.trained.values())

    @cached_property
    def optimizer(self) -> ShardAdam:
        optimizer, config = ShardAdam(self.policy.trained, self._adam), self._spec.config
        if config.dtype == "bfloat16" and not config.lora:
            # `final/` saves the skipped weights unrounded.
            optimizer.dither_weights(skipped=self.stream.source_float32()[0])
        return optimizer

    @cached_property
    def stream(self) -> ShardStream:
        return ShardStream(self.policy, self._spec.model_path)

    def _check_model(self, shape: ModelShape) -> tuple[str, ...]:
        """Choose the attention and padding mode and return notes for the user, or raise `UserError`."""
        spec, longest = self._spec, min(self._spec.config.max_seq_length_tokens, shape.max_length_tokens)
        length = probe_tokens(spec.model_path, longest, shape.modelled, on_gpus=spec.on_gpus)
        check = ModelCheck(self.policy, shape.vocab_size, length, longest, self.place.control)
        padded, notes = check.choose(spec.model_path)
        self.packer = replace(self.packer, pads_rows=padded)
        if self.reference is not None:
            scorer: Any = self.reference.scorer
            scorer.use_attention(self.policy.scorer.attention)
            scorer.reshard()
        return notes

    @contextmanager
    def trying_adapter(self, folder: str) -> Iterator[None]:
        with _random_adapter(self.policy):
            self.write(folder, None, False)
            yield

    @property
    def gradients(self) -> list[Tensor]:
        return [local(each.grad) for each in self.weights if each.grad is not None]

    def zero_gradients(self) -> None:
        for each in self.weights:
            each.grad = None

    def reduce_gradients(self) -> None:
        """Do nothing, because FSDP reduces gradients during the backward pass."""

    @torch.no_grad()
    def score(self, batches: list[Packed], softmax: Softmax, reference: bool = False) -> list[Tensor]:
        model = (self.reference or self.policy) if reference else self.policy
        scorer: Any = model.scorer
        adapter = model.adapter if reference else None
        with adapter.at_start(map(local, model.trained.values())) if adapter else nullcontext():
            found = [scorer(batch, softmax, self.packer.pads_rows)[0] for batch in batches]
        scorer.reshard()  # Otherwise the embeddings stay gathered and miss the next update.
        return found

    def train(
        self,
        batches: list[Packed],
        softmax: Softmax,
        references: list[Tensor] | None,
        before: list[Tensor] | None,
        dp_size: int,
    ) -> dict[str, Tensor]:
        found = []
        with self._dropout():
            for index, batch in enumerate(batches):
                tokens = Tokens(*self.policy.scorer(batch, softmax, self.packer.pads_rows))
                reference, earlier = (None if each is None else each[index] for each in (references, before))
                loss, sums = micro_batch_loss(batch, tokens, reference, earlier, self._settings)
                (loss * dp_size).backward()  # FSDP takes the mean over ranks.
                found.append(sums)
        return total_sums(found)

    def _dropout(self) -> AbstractContextManager[None]:
        config, adapter = self._spec.config, self.policy.adapter
        if not (adapter and config.lora and config.lora.dropout):
            return nullcontext()
        return adapter.dropping_out(hash((config.seed, self.optimizer.num_steps, self.place.rank)))

    def offloader(self) -> "_Offloader":
        return _Offloader(self)

    def write(self, folder: str, copies: Mapping[Any, Tensor] | None, final: bool) -> None:
        self.stream.write(Path(folder), copies, final, self.place.control)

    def stage(self, version: int, folder: str | Path) -> Callable[[Any], None]:
        steps, model_path = self.optimizer.num_steps, self._spec.model_path
        return writer(
            self.optimizer.staged(),
            Path(folder),
            model_path,
            lambda into: write_facts(into, version, steps > 0, model_path, steps, self._facts),
        )

    def load(self, folder: str | Path) -> int:
        check_resumable(Path(folder), self._spec.config, self._spec.model_path)
        facts = read_facts(folder)
        self.optimizer.num_steps = steps = facts["adam_steps"]
        read_state(Path(folder), self.policy.trained, self.optimizer.moments if steps else {})
        return facts["version"]


class _Offloader:
    """A helper that frees GPU memory by dropping gradients and moving the reference model to the CPU."""

    def __init__(self, backend: FsdpBackend) -> None:
        self._backend, self.elapsed_s = backend, 0.0

    def offload(self) -> None:
        self._backend.zero_gradients()
        self.elapsed_s += self._move_reference("cpu")

    def restore(self) -> None:
        self.elapsed_s = self._move_reference(self._backend.policy.device)

    def _move_reference(self, device: torch.device | str) -> float:
        start_s = time.perf_counter()
        if self._backend.reference is not None:
            self._backend.reference.scorer.to(device)
        return time.perf_counter() - start_s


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
def _random_adapter(model: ShardedModel) -> Iterator[None]:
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
