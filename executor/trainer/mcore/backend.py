"""The Megatron implementation of the training loop's `Backend` interface."""

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Any

from torch import Tensor

from executor.trainer.batch import Softmax
from executor.trainer.checkpoint_metadata import read_facts
from executor.trainer.colocation.offload import Offloader
from executor.trainer.common.backend import Backend, RankPosition
from executor.trainer.common.blocks import write_gathered
from executor.trainer.mcore import checkpoint, grpo
from executor.trainer.mcore.export import WeightStream
from executor.trainer.mcore.kernels.trials import choose_kernels
from executor.trainer.mcore.layers import use_kernels
from executor.trainer.mcore.model import build_model, for_training, unwrapped
from executor.trainer.mcore.optimizer import ShardedAdam
from executor.trainer.mcore.shards import shards_of
from executor.trainer.models.hf_folder import stream_hf
from executor.trainer.models.shape import ModelShape, base_digest, check_base
from executor.trainer.packing import Packed, packer_of
from executor.trainer.spec import TrainerSpec
from libra.config.executor.trainer import OptimizerConfig, TrainerConfig


class MegatronBackend(Backend):
    """A trainer backend with this rank's Megatron shards of the policy and reference models.

    If `folder` is None, the weights are random.
    """

    def __init__(
        self,
        spec: TrainerSpec,
        place: RankPosition,
        shape: ModelShape,
        folder: str | None,
        adam: OptimizerConfig,
    ) -> None:
        self._spec, self._adam = spec, adam
        self._base = base_digest(Path(folder)) if folder else ""
        self._build(shape, spec.config, place, folder, folder)

    def _build(
        self,
        shape: ModelShape,
        config: TrainerConfig,
        place: RankPosition,
        folder: str | None,
        reference_folder: str | None,
    ) -> None:
        self.place, self.packer = place, packer_of(config, shape)
        self._shape, self._settings = shape, config.grpo
        self.kernels, self.notes = choose_kernels(shape, config, place.control)
        self.reference: Any = None
        if config.grpo.kl_coef > 0:
            self.reference = build_model(shape, config, place, reference_folder)
            self.reference.requires_grad_(False).eval()
            use_kernels(self.reference, self.kernels)
        self.model = for_training(build_model(shape, config, place, folder))
        use_kernels(self.model, self.kernels)
        self.weights: list[Any] = [shard.weight for shard in shards_of(unwrapped(self.model))]

    @cached_property
    def optimizer(self) -> ShardedAdam:
        return ShardedAdam(self.model, self._adam)

    @cached_property
    def stream(self) -> WeightStream:
        return WeightStream(self.model, self._shape, self.place)

    @property
    def gradients(self) -> list[Tensor]:
        """The float32 gradient buffers, in the order of `weights`."""
        return [weight.main_grad for weight in self.weights]

    def zero_gradients(self) -> None:
        self.model.zero_grad_buffer()

    def score(self, batches: list[Packed], softmax: Softmax, reference: bool = False) -> list[Tensor]:
        # Do not replay routing for the reference model, or its output would change with the policy's router.
        if reference:
            batches = [replace(batch, routed_experts=None) for batch in batches]
        return grpo.logprob_pass(self.reference if reference else self.model, batches, softmax=softmax)

    def probe(self, batches: list[Packed], num_tokens: int) -> Tensor:
        self.model.eval()
        try:
            return super().probe(batches, num_tokens)
        finally:
            self.model.train()

    def train(
        self,
        batches: list[Packed],
        softmax: Softmax,
        references: list[Tensor] | None,
        before: list[Tensor] | None,
        dp_size: int,
    ) -> dict[str, Tensor]:
        return grpo.accumulate_pass(self.model, batches, references, self._settings, dp_size, softmax, before)

    def reduce_gradients(self) -> None:
        grpo.reduce_gradients(self.model)

    def offloader(self) -> Offloader:
        return Offloader(self.model, self.reference)

    def write(self, folder: str, copies: Mapping[Any, Tensor] | None, final: bool) -> None:
        write_gathered(
            self.stream.read(copies),
            lambda tensors: stream_hf(self.stream.described, tensors, self._spec.model_path, folder),
            self.place.control,
        )

    def stage(self, version: int, folder: str | Path) -> Callable[[Any], None]:
        return checkpoint.stage(
            self.model, self.optimizer, version, folder, self._spec.model_path, self._base
        )

    def load(self, folder: str | Path) -> int:
        if self.reference is not None:  # The checkpoint does not contain the reference model.
            check_base(Path(folder), read_facts(folder).get("base"), self._base, self._spec.model_path)
        return checkpoint.load(self.model, self.optimizer, folder)
