"""AdamW on float32 FSDP shards, with optional CPU offload of the moments, and its checkpointing."""

import math
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor

from executor.trainer.buckets import buckets
from executor.trainer.checkpoint_reader import DAMAGE, CheckpointReader, damaged
from executor.trainer.colocation.offload import host_tensor
from executor.trainer.common.adam import adam_update, dither, squared_norm
from executor.trainer.common.blocks import Block, read_blocks
from executor.trainer.fsdp.loading import local, own_rows
from libra.config.executor.trainer import OptimizerConfig
from libra.core.errors import UserError

_MOMENTS: Final = ("exp_avg", "exp_avg_sq")
_CHUNK_PARAMS: Final = 2**25
"""The approximate number of parameters whose offloaded moments are on the GPU at once."""


class ShardAdam:
    """An AdamW `Optimizer` for this rank's FSDP shards, with the Megatron backend's arithmetic.

    Args:
        parameters: The trainable parameters, by name.
    """

    def __init__(self, parameters: dict[str, Any], config: OptimizerConfig) -> None:
        self.config, self.num_steps = config, 0
        self._device = local(next(iter(parameters.values()))).device
        self._parameters = {name: each for name, each in parameters.items() if local(each).numel()}
        sizes = {name: local(each).numel() for name, each in self._parameters.items()}
        offload_budget = (
            sum(sizes.values()) * config.optimizer_offload_fraction * bool(config.optimizer_cpu_offload)
        )
        self.is_offloaded = offload_budget > 0
        self.moments: dict[str, list[Tensor]] = {}
        for name, size in sizes.items():
            like = local(self._parameters[name])
            both = host_tensor(2 * size, like.dtype) if offload_budget > 0 else like.new_zeros(2 * size)
            self.moments[name], offload_budget = list(both.view(2, *like.shape)), offload_budget - size

    def dither_weights(self, skipped: set[str]) -> None:
        """Add slight noise to the float32 weights, so that small updates show up in bfloat16.

        Call this once after loading a model that computes in bfloat16. Parameters named in `skipped` get no
        noise.
        """
        for name, each in self._parameters.items():
            if name not in skipped:
                dither(local(each), own_rows(len(each)).start)

    @torch.no_grad()
    def step(self) -> tuple[bool, float]:
        gradients = {n: local(each.grad) for n, each in self._parameters.items() if each.grad is not None}
        squares = squared_norm(list(gradients.values()), self._device)
        if not math.isfinite(norm := math.sqrt(squares.item())):
            return False, norm
        for names in buckets(gradients, lambda name: gradients[name].numel(), _CHUNK_PARAMS):
            self._update(names, [gradients[name] for name in names], norm)
        if self.is_offloaded and torch.cuda.is_available():
            torch.cuda.synchronize()
        self.num_steps += 1
        return True, norm

    def _update(self, names: list[str], gradients: list[Tensor], norm: float) -> None:
        weights = [local(self._parameters[name]) for name in names]
        stored = [moment for name in names for moment in self.moments[name]]
        moments = [each.to(self._device, non_blocking=True) for each in stored]
        rows = zip(weights, gradients, moments[::2], moments[1::2], strict=True)
        adam_update(list(rows), self.config, self.num_steps, norm)
        for kept, updated in zip(stored, moments, strict=True):
            if kept is not updated:
                kept.copy_(updated, non_blocking=True)

    def staged(self) -> list[Block]:
        """Return this rank's checkpoint shards on the CPU. Offloaded moments are not copied."""
        moments = self.moments if self.num_steps else {}
        in_place = {id(each) for both in moments.values() for each in both if self.is_offloaded}
        return [
            each._replace(tensor=each.tensor.to("cpu", copy=id(each.tensor) not in in_place))
            for each in _blocks(self._parameters, moments)
        ]


def read_state(folder: Path, parameters: dict[str, Any], moments: dict[str, list[Tensor]]) -> None:
    """Load parameters and Adam moments in place from a checkpoint saved with any number of ranks.

    A damaged or mismatched checkpoint raises `UserError`.
    """
    try:
        stored: dict[str, Any] = CheckpointReader(folder).read_metadata().state_dict_metadata
        blocks = list(_blocks(parameters, moments))
        for block in blocks:
            if block.key not in stored or stored[block.key].size != block.size:
                raise UserError(
                    f"{folder}: has no {block.key} of shape {tuple(block.size)}; name a checkpoint of this model"
                )
        read_blocks(folder, blocks)
    except DAMAGE as error:
        raise damaged(folder) from error


def _blocks(parameters: dict[str, Any], moments: dict[str, list[Tensor]]) -> Iterator[Block]:
    for name, parameter in parameters.items():
        if rows := own_rows(len(parameter)):
            offsets = torch.Size([rows.start] + [0] * (parameter.ndim - 1))
            yield Block(name, parameter.shape, offsets, local(parameter))
            for kind, moment in zip(_MOMENTS, moments.get(name, ()), strict=False):
                yield Block(f"optimizer.state.{kind}.{name}", parameter.shape, offsets, moment)
