"""The forward and backward passes of the FSDP trainer backend.

Every backward pass reduce-scatters its gradients, so all ranks must run the same number of micro-batches.
"""

import contextlib
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from datetime import timedelta
from functools import cached_property
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from executor.trainer.batch import Softmax
from executor.trainer.checkpoint_facts import read_facts, write_facts
from executor.trainer.common.backend import Backend, Place
from executor.trainer.common.blocks import writer
from executor.trainer.common.loss import Tokens, micro_batch_loss, total_sums
from executor.trainer.fsdp.check import ModelCheck, random_adapter
from executor.trainer.fsdp.loading import ShardedModel, local
from executor.trainer.fsdp.optimizer import ShardAdam, read_state
from executor.trainer.fsdp.weights import ShardStream
from executor.trainer.models.any_family import probe_tokens
from executor.trainer.models.shape import ModelShape
from executor.trainer.packing import Packed, packer_of
from executor.trainer.resuming import check_resumable, fsdp_facts
from executor.trainer.spec import TrainerSpec
from libra.config.executor.trainer import OptimizerConfig, TrainerConfig
from libra.cost.lora import target_names


def init_ranks(config: TrainerConfig, timeout_s: float) -> Place:
    """Create a CPU process group and return this rank's indices in a purely data-parallel layout.

    The default process group must exist.
    """
    rank, control = dist.get_rank(), dist.new_group(backend="gloo", timeout=timedelta(seconds=timeout_s))
    return Place(rank, 0, 1, rank, dist.get_world_size(), 0, 1, control)


class FsdpBackend(Backend):
    """A trainer backend with this rank's FSDP shards of the policy and its adapter or reference model."""

    def __init__(self, spec: TrainerSpec, place: Place, shape: ModelShape, adam: OptimizerConfig) -> None:
        config, folder = spec.config, spec.model_path
        self.place, self.packer, self._settings = place, packer_of(config, shape), config.grpo
        self._spec, self._adam, self._facts = spec, adam, fsdp_facts(config, folder)
        device = torch.empty(0, device="cuda" if torch.cuda.is_available() else "cpu").device
        targets = target_names(layer for layer, _ in shape.priced.kinds)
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
            optimizer.dither_weights(
                skipped=self.stream.source_float32()[0]
            )  # `final/` saves the skipped weights unrounded.
        return optimizer

    @cached_property
    def stream(self) -> ShardStream:
        return ShardStream(self.policy, self._spec.model_path)

    def _check_model(self, shape: ModelShape) -> tuple[str, ...]:
        """Choose the attention and padding mode and return notes for the user, or raise `UserError`."""
        spec, longest = self._spec, min(self._spec.config.max_seq_length_tokens, shape.max_length_tokens)
        length = probe_tokens(spec.model_path, longest, shape.priced, on_gpus=spec.on_gpus)
        check = ModelCheck(self.policy, shape.vocab_size, length, longest, self.place.control)
        padded, notes = check.choose(spec.model_path)
        self.packer = replace(self.packer, pads_rows=padded)
        if self.reference is not None:
            scorer: Any = self.reference.scorer
            scorer.use_attention(self.policy.scorer.attention)
            scorer.reshard()
        return notes

    @contextlib.contextmanager
    def trying_adapter(self, folder: str) -> Iterator[None]:
        with random_adapter(self.policy):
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
        with adapter.at_start(map(local, model.trained.values())) if adapter else contextlib.nullcontext():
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

    def _dropout(self) -> contextlib.AbstractContextManager[None]:
        config, adapter = self._spec.config, self.policy.adapter
        if not (adapter and config.lora and config.lora.dropout):
            return contextlib.nullcontext()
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
