"""Libra's extension for vLLM's CPU workers: weight transfer over gloo, and fixes to CPU kernels.

The fixes cover reloading tied output layers and experts, experts with LoRA or data parallelism, rotary
embeddings in latent attention, seeding for long prompts, and the temperature of draft tokens.

Each worker imports this module through `--worker-extension-cls` before looking up its weight transfer
backend, which registers `libra_gloo`. The driver never imports it. GPUs use vLLM's `nccl` backend, with the
same HTTP interface: /init_weight_transfer_engine, then for each sync /start_weight_update, /update_weights
(while the trainer broadcasts) and /finish_weight_update.

The trainer is rank 0. It broadcasts buckets of tensors with HF checkpoint names and shapes, in the order of
`names`, and each worker extracts its tensor-parallel shard.
"""

# pyright: reportMissingImports=false

from contextlib import suppress
from dataclasses import dataclass, field
from importlib import import_module
from typing import Any

import torch
from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary
from vllm.distributed.device_communicators.cpu_communicator import CpuCommunicator
from vllm.distributed.utils import stateless_init_torch_distributed_process_group
from vllm.distributed.weight_transfer.base import (
    WeightTransferEngine,
    WeightTransferInitInfo,
    WeightTransferUpdateInfo,
)
from vllm.distributed.weight_transfer.factory import WeightTransferEngineFactory
from vllm.model_executor.layers.fused_moe.unquantized_fused_moe_method import UnquantizedFusedMoEMethod
from vllm.model_executor.layers.rotary_embedding.base import RotaryEmbedding
from vllm.model_executor.layers.vocab_parallel_embedding import UnquantizedEmbeddingMethod
from vllm.model_executor.model_loader.reload import finalize_layerwise_reload, initialize_layerwise_reload
from vllm.v1.sample import rejection_sampler

from executor.engines.vllm_plugins.weight_sync import WeightSyncExtension
from executor.trainer.buckets import buckets
from executor.trainer.communicators import GlooCommunicator

_DISTRIBUTED: Any = torch.distributed

BACKEND = "libra_gloo"


def _add_uneven_collectives() -> None:
    """Add variable-size all-gather and reduce-scatter to vLLM's CPU communicator.

    vLLM 0.32 selects its all-gather backend on CPUs, but implements these only for GPUs.
    """
    communicator: Any = CpuCommunicator
    if "all_gatherv" not in vars(communicator):
        communicator.all_gatherv = _all_gatherv
        communicator.reduce_scatterv = _reduce_scatterv


def _follow_expert_maps() -> None:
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


@dataclass
class GlooInit(WeightTransferInitInfo):
    """The trainer's rendezvous address, the rank of this engine's first worker, and the group size."""

    master_address: str
    master_port: int
    rank_offset: int
    world_size: int


@dataclass
class GlooUpdate(WeightTransferUpdateInfo):
    """A description of the tensors that the trainer will broadcast, in order."""

    names: list[str] = field(default_factory=list)
    dtype_names: list[str] = field(default_factory=list)
    shapes: list[list[int]] = field(default_factory=list)
    packed: bool = False
    packed_buffer_size_bytes: int = 0
    packed_num_buffers: int = 1


class GlooTransfer(WeightTransferEngine):
    """A vLLM transfer engine that receives weights over gloo and loads them in place, layer by layer."""

    init_info_cls = GlooInit
    update_info_cls = GlooUpdate
    model_update_group: Any = None
    """The communicator, named as in vLLM's NCCL engine so that `WeightSyncExtension` handles both."""

    def init_transfer_engine(self, init_info: GlooInit) -> None:
        """Join the weight transfer group, blocking until the trainer and all other workers have joined."""
        parallel = self.parallel_config
        rank = init_info.rank_offset + parallel.data_parallel_index * parallel.world_size + parallel.rank
        group = stateless_init_torch_distributed_process_group(
            init_info.master_address, init_info.master_port, rank, init_info.world_size, backend="gloo"
        )
        self.model_update_group = GlooCommunicator(group)

    def start_weight_update(self) -> None:
        """Prepare the model to load checkpoint tensors again."""
        initialize_layerwise_reload(self.model)

    def update_weights(self, update_info: dict[str, Any]) -> None:
        """Receive a weight update without the base class's device synchronization, as there is no GPU."""
        self.receive_weights(self.parse_update_info(update_info))

    def receive_weights(self, update_info: GlooUpdate) -> None:
        """Receive and load the weights, one broadcast per bucket."""
        if self.model_update_group is None:
            raise RuntimeError("init_weight_transfer_engine must come first")
        load_weights: Any = self.model.load_weights  # Defined by vLLM's model classes.
        wanted = [
            (name, torch.empty(shape, dtype=getattr(torch, dtype), device="meta"))
            for name, dtype, shape in zip(
                update_info.names, update_info.dtype_names, update_info.shapes, strict=True
            )
        ]
        bucket_bytes = update_info.packed_buffer_size_bytes if update_info.packed else 0
        for bucket in buckets(wanted, lambda each: each[1].nbytes, bucket_bytes):
            sizes = [like.nbytes for _, like in bucket]
            packed = torch.empty(sum(sizes), dtype=torch.uint8)
            self.model_update_group.broadcast(packed, src=0)
            parts = zip(bucket, packed.split(sizes), strict=True)
            load_weights([(name, part.view(like.dtype).view(like.shape)) for (name, like), part in parts])

    def finish_weight_update(self) -> None:
        """Convert the loaded tensors to the layout that the kernels use."""
        finalize_layerwise_reload(self.model, self.model_config)

    @staticmethod
    def trainer_send_weights(*_: Any, **__: Any) -> None:
        """Raise an error, because the trainer sends without vLLM. vLLM 0.26 declares this abstract."""
        raise RuntimeError("libra_gloo only receives; executor.trainer.common.transfer is its sender")

    def shutdown(self) -> None:
        """Leave the weight transfer group."""
        self.model_update_group = None


class CpuGenerator(torch.Generator):
    """A CPU random generator that ignores requests to rewind instead of failing.

    vLLM 0.32.0 samples after each prefill chunk, and undoes all but the last draw through the generator's
    offset. CPU generators have no offset, so a seeded request with chunked prefill would crash the engine.
    """

    def get_offset(self) -> int:
        """Return 0, because CPU generators have no offset."""
        return 0

    def set_offset(self, offset: int) -> torch.Generator:
        """Ignore the offset, because CPU generators cannot rewind."""
        return self


def _share_tied_kernels() -> None:
    """Make a tied output layer use its embedding's matmul kernel.

    On a CPU, each layer computes with a packed copy of its weight. A reload repacks only layers that received
    a tensor. A tied output layer receives none, so it would keep its initial weights.
    """
    method: Any = UnquantizedEmbeddingMethod
    pack = method.process_weights_after_loading
    owners: Any = WeakIdKeyDictionary()

    def pack_once(self: Any, layer: Any) -> None:
        owner = owners.setdefault(layer.weight, layer)
        if owner is layer:
            pack(self, layer)
        else:
            layer.cpu_linear = lambda *inputs: owner.cpu_linear(*inputs)

    method.process_weights_after_loading = pack_once


def _repack_reloaded_experts() -> None:
    """Rebuild each MoE layer's kernel on every weight load.

    vLLM 0.32 packs expert weights only when it builds the CPU kernel, so after a reload the kernel would
    misread unpacked weights. vLLM keeps the kernel for CUDA graphs, which CPUs do not use.
    """
    method: Any = UnquantizedFusedMoEMethod
    prepare = method.process_weights_after_loading

    def prepare_anew(self: Any, layer: Any) -> None:
        self.moe_kernel = None
        prepare(self, layer)

    method.process_weights_after_loading = prepare_anew


def _keep_cpu_experts_with_lora() -> None:
    """Keep the CPU MoE kernel when LoRA is enabled.

    vLLM would choose a Triton kernel that can adapt experts. CPUs have none, and Libra adapts no experts.
    """
    method: Any = UnquantizedFusedMoEMethod
    construct = method.__init__

    def construct_without_lora(self: Any, moe: Any) -> None:
        moe.is_lora_enabled = False
        construct(self, moe)

    method.__init__ = construct_without_lora


def _rotate_split_heads_natively() -> None:
    """Use PyTorch's rotary embedding for the [tokens, heads, d] queries of latent attention.

    vLLM 0.32's CPU kernel reads them as [sequences, tokens, width], and so applies the wrong positions.
    """
    rotary: Any = RotaryEmbedding
    kernel = rotary.forward_cpu

    def rotate(self: Any, positions: torch.Tensor, query: torch.Tensor, key: Any = None) -> Any:
        return (rotary.forward_native if query.ndim == 3 else kernel)(self, positions, query, key)

    rotary.forward_cpu = rotate


def _expand_batch_to_tokens(
    values: torch.Tensor, ends: torch.Tensor, num_tokens: int, replace_from: int = 0, replace_to: int = 0
) -> torch.Tensor:
    """Repeat each request's temperature, top-k or top-p for each of its draft tokens.

    vLLM 0.32's CPU kernel fills an integer copy of its output instead. Drafts would be verified at an
    uninitialised temperature, while the raw log-probs still looked right.
    """
    counts = ends.diff(prepend=ends.new_zeros(1)).long()
    return values.masked_fill(values == replace_from, replace_to).repeat_interleave(
        counts, output_size=num_tokens
    )


def _register() -> None:
    with suppress(ValueError):  # Already registered if this worker was forked.
        WeightTransferEngineFactory.register_engine(BACKEND, GlooTransfer)
    torch.Generator = CpuGenerator
    _add_uneven_collectives()
    _follow_expert_maps()
    _share_tied_kernels()
    _repack_reloaded_experts()
    _keep_cpu_experts_with_lora()
    _rotate_split_heads_natively()
    sampler: Any = rejection_sampler
    sampler.expand_batch_to_tokens = _expand_batch_to_tokens


class WorkerExtension(WeightSyncExtension):
    """A mixin for vLLM's CPU workers, whose methods can be called through /collective_rpc."""


_register()
