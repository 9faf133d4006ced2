"""Patches that complete vLLM's CPU support for sharding MoE experts across data-parallel ranks."""

# pyright: reportMissingImports=false

from contextlib import suppress
from importlib import import_module
from typing import Any

import torch
from torch import Tensor
from vllm.distributed.device_communicators.cpu_communicator import CpuCommunicator

_DISTRIBUTED: Any = torch.distributed


def add_uneven_collectives() -> None:
    """Add variable-size all-gather and reduce-scatter to vLLM's CPU communicator.

    vLLM 0.32 selects its all-gather backend on CPUs, but implements these only for GPUs.
    """
    communicator: Any = CpuCommunicator
    if "all_gatherv" not in vars(communicator):
        communicator.all_gatherv = _all_gatherv
        communicator.reduce_scatterv = _reduce_scatterv


def follow_expert_maps() -> None:
    """Patch vLLM's CPU MoE kernel to map global expert ids to local ones.

    In vLLM 0.32 it treats global ids as local, and reads beyond its weights.
    """
    with suppress(ImportError, AttributeError):  # Other versions have other kernels.
        experts: Any = import_module(
            "vllm.model_executor.layers.fused_moe.experts.cpu_moe"
        ).CPUUnquantizedExperts
        apply = experts.apply

        def apply_own(self: Any, *arguments: Any, **named: Any) -> Any:
            if (expert_map := named.get("expert_map")) is not None:
                # Map other ranks' experts to local expert 0, with a weight of 0.
                own_ids = expert_map[named["topk_ids"].long()]
                named["topk_weights"] = named["topk_weights"] * (own_ids >= 0)
                named["topk_ids"] = own_ids.clamp(min=0).to(named["topk_ids"].dtype)
            return apply(self, *arguments, **named)

        experts.apply = apply_own


def _all_gatherv(self: Any, input_: Any, dim: int = 0, sizes: list[int] | None = None) -> Any:
    """All-gather a tensor, or each tensor of a list, given each rank's row count in `sizes`."""
    if not isinstance(input_, Tensor):
        return [_all_gatherv(self, each, dim, sizes) for each in input_]
    sizes = sizes or [input_.shape[dim]] * int(self.world_size)
    shape = list(input_.shape)
    shape[dim] = sum(sizes)
    # gloo gathers only equal-sized parts, so all-reduce a zero-padded tensor instead.
    whole = input_.new_zeros(shape)
    whole.split(sizes, dim)[self.rank_in_group].copy_(input_)
    _DISTRIBUTED.all_reduce(whole, group=self.device_group)
    return whole


def _reduce_scatterv(self: Any, input_: Tensor, dim: int = -1, sizes: list[int] | None = None) -> Tensor:
    """Return this rank's rows of the sum over all ranks."""
    sizes = sizes or [input_.shape[dim] // self.world_size] * self.world_size
    total = input_.clone(memory_format=torch.contiguous_format)
    _DISTRIBUTED.all_reduce(total, group=self.device_group)
    parts: Any = total
    return parts.split(sizes, dim)[self.rank_in_group].contiguous()
