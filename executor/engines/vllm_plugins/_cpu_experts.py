"""Lets vLLM's CPU workers spread experts over data-parallel ranks, which its CPU build leaves unfinished."""

# pyright: reportMissingImports=false

from contextlib import suppress
from importlib import import_module
from typing import Any

import torch
from torch import Tensor
from vllm.distributed.device_communicators.cpu_communicator import CpuCommunicator

_DISTRIBUTED: Any = torch.distributed


def add_uneven_collectives() -> None:
    """vLLM 0.32 selects its all-gather backend on a CPU, but implements these only for GPUs."""
    communicator: Any = CpuCommunicator
    if "all_gatherv" not in vars(communicator):
        communicator.all_gatherv = _all_gatherv
        communicator.reduce_scatterv = _reduce_scatterv


def follow_expert_maps() -> None:
    """vLLM 0.32's CPU kernel takes the ids of all experts for those of its own, and so reads beyond their weights."""
    with suppress(ImportError, AttributeError):  # Other versions have other kernels.
        experts: Any = import_module(
            "vllm.model_executor.layers.fused_moe.experts.cpu_moe"
        ).CPUUnquantizedExperts
        apply = experts.apply

        def apply_own(self: Any, *arguments: Any, **named: Any) -> Any:
            if (expert_map := named.get("expert_map")) is not None:
                # Another rank's expert becomes the first of this one, with a weight of 0.
                own_ids = expert_map[named["topk_ids"].long()]
                named["topk_weights"] = named["topk_weights"] * (own_ids >= 0)
                named["topk_ids"] = own_ids.clamp(min=0).to(named["topk_ids"].dtype)
            return apply(self, *arguments, **named)

        experts.apply = apply_own


def _all_gatherv(self: Any, input_: Any, dim: int = 0, sizes: list[int] | None = None) -> Any:
    """Join the ranks' rows, of which each has as many as `sizes` says. A list of tensors gives a list."""
    if not isinstance(input_, Tensor):
        return [_all_gatherv(self, each, dim, sizes) for each in input_]
    sizes = sizes or [input_.shape[dim]] * int(self.world_size)
    shape = list(input_.shape)
    shape[dim] = sum(sizes)
    # gloo gathers only equal parts, so each rank adds its rows to zeros.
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
