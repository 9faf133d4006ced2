"""What Libra adds to vLLM's workers on a CPU: a weight-transfer backend over gloo, tied output layers and experts
that follow a reload, experts beside LoRA and across data-parallel ranks, rotary embeddings of latent attention, seeds
for long prompts, and the temperature of drafted tokens.

vLLM imports this module in every worker when it is named by `--worker-extension-cls`, before the workers look for
their weight-transfer backend; importing it registers `libra_gloo`. GPUs use vLLM's own `nccl`. The engine's HTTP
interface is the same for both: /init_weight_transfer_engine, then for each refresh /start_weight_update,
/update_weights (while the trainer broadcasts), /finish_weight_update.

The trainer is rank 0 of the group and broadcasts buckets of tensors, under names and shapes of the HF checkpoint,
in the order of `names`; each worker cuts out its own tensor-parallel share. Never imported by the driver.
"""

# pyright: reportMissingImports=false

import contextlib
from dataclasses import dataclass, field
from typing import Any

import torch
from torch.utils.weak import WeakIdKeyDictionary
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

from executor.engines.vllm_plugins._cpu_experts import add_uneven_collectives, follow_expert_maps
from executor.engines.vllm_plugins._weight_sync import WeightSyncExtension
from executor.trainer._communicators import GlooCommunicator
from executor.trainer.buckets import buckets

BACKEND = "libra_gloo"


@dataclass
class GlooInit(WeightTransferInitInfo):
    """Where the trainer waits, the rank of this engine's first worker, and the size of the whole group."""

    master_address: str
    master_port: int
    rank_offset: int
    world_size: int


@dataclass
class GlooUpdate(WeightTransferUpdateInfo):
    """What the trainer is going to broadcast, in this order."""

    names: list[str] = field(default_factory=list)
    dtype_names: list[str] = field(default_factory=list)
    shapes: list[list[int]] = field(default_factory=list)
    packed: bool = False
    packed_buffer_size_bytes: int = 0
    packed_num_buffers: int = 1


class GlooTransfer(WeightTransferEngine):
    """Receives broadcasts on CPU tensors and loads them layer by layer, in place."""

    init_info_cls = GlooInit
    update_info_cls = GlooUpdate
    model_update_group: Any = None
    """Named as in vLLM's NCCL engine, so that `WeightSyncExtension` treats both alike."""

    def init_transfer_engine(self, init_info: GlooInit) -> None:
        """Join the group; blocks until the trainer and all other members have."""
        parallel = self.parallel_config
        rank = init_info.rank_offset + parallel.data_parallel_index * parallel.world_size + parallel.rank
        group = stateless_init_torch_distributed_process_group(
            init_info.master_address, init_info.master_port, rank, init_info.world_size, backend="gloo"
        )
        self.model_update_group = GlooCommunicator(group)

    def start_weight_update(self) -> None:
        """Make the model ready to take checkpoint tensors again."""
        initialize_layerwise_reload(self.model)

    def update_weights(self, update_info: dict[str, Any]) -> None:
        """As the base class, without waiting for an accelerator that is not there."""
        self.receive_weights(self.parse_update_info(update_info))

    def receive_weights(self, update_info: GlooUpdate) -> None:
        """Take part in one broadcast per bucket."""
        if self.model_update_group is None:
            raise RuntimeError("init_weight_transfer_engine must come first")
        load_weights: Any = self.model.load_weights  # of vLLM's model classes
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
        """Bring the tensors into the form that the kernels use."""
        finalize_layerwise_reload(self.model, self.model_config)

    @staticmethod
    def trainer_send_weights(*_: Any, **__: Any) -> None:
        """vLLM 0.26 declares this abstract. The trainer sends without vLLM, so nothing calls it."""
        raise RuntimeError("libra_gloo only receives; executor.trainer._common.transfer is its sender")

    def shutdown(self) -> None:
        """Leave the group."""
        self.model_update_group = None


class CpuGenerator(torch.Generator):
    """A generator whose draws cannot be taken back, and that does not mind being asked to.

    vLLM 0.32.0 samples after each chunk of a prompt, and takes back all draws but the last by the generator's
    offset. On a CPU there is none: the whole engine died of the first seeded request whose prompt came in chunks.
    """

    def get_offset(self) -> int:
        """There is none."""
        return 0

    def set_offset(self, offset: int) -> torch.Generator:
        """What has been drawn stays drawn."""
        return self


def _share_tied_kernels() -> None:
    """Make a tied output layer multiply through its embedding's kernel.

    On a CPU each layer computes with a packed copy of its weight. A reload repacks only the layers that received a
    tensor, and a tied output layer receives none, so it would keep its first weights.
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
    """Rebuild a MoE layer's kernel at every load.

    vLLM 0.32 packs the experts for its CPU kernel only when it builds that kernel, so after a reload the kernel would
    read plain weights as packed ones. It keeps the kernel for the sake of CUDA graphs, which a CPU does not have.
    """
    method: Any = UnquantizedFusedMoEMethod
    prepare = method.process_weights_after_loading

    def prepare_anew(self: Any, layer: Any) -> None:
        self.moe_kernel = None
        prepare(self, layer)

    method.process_weights_after_loading = prepare_anew


def _keep_cpu_experts_with_lora() -> None:
    """With LoRA, vLLM picks a Triton kernel that can adapt experts. A CPU has none, and Libra adapts no expert."""
    method: Any = UnquantizedFusedMoEMethod
    construct = method.__init__

    def construct_without_lora(self: Any, moe: Any) -> None:
        moe.is_lora_enabled = False
        construct(self, moe)

    method.__init__ = construct_without_lora


def _rotate_split_heads_natively() -> None:
    """Rotate queries of [tokens, heads, d], as latent attention passes them, with PyTorch.

    vLLM 0.32's CPU kernel reads them as [sequences, tokens, width], and so gives heads the positions of other tokens.
    """
    rotary: Any = RotaryEmbedding
    kernel = rotary.forward_cpu

    def rotate(self: Any, positions: torch.Tensor, query: torch.Tensor, key: Any = None) -> Any:
        return (rotary.forward_native if query.ndim == 3 else kernel)(self, positions, query, key)

    rotary.forward_cpu = rotate


def _expand_batch_to_tokens(
    values: torch.Tensor, ends: torch.Tensor, num_tokens: int, replace_from: int = 0, replace_to: int = 0
) -> torch.Tensor:
    """Repeat each request's temperature, top-k or top-p for its drafted tokens.

    vLLM 0.32's CPU kernel for this fills an integer copy of its output. Drafts would thus be verified at whatever
    temperature lay in uninitialised memory, while the raw log-probs still looked right.
    """
    counts = ends.diff(prepend=ends.new_zeros(1)).long()
    return values.masked_fill(values == replace_from, replace_to).repeat_interleave(
        counts, output_size=num_tokens
    )


def _register() -> None:
    with contextlib.suppress(ValueError):  # it is there: this worker was forked from one that had it
        WeightTransferEngineFactory.register_engine(BACKEND, GlooTransfer)
    torch.Generator = CpuGenerator
    add_uneven_collectives()
    follow_expert_maps()
    _share_tied_kernels()
    _repack_reloaded_experts()
    _keep_cpu_experts_with_lora()
    _rotate_split_heads_natively()
    sampler: Any = rejection_sampler
    sampler.expand_batch_to_tokens = _expand_batch_to_tokens


class WorkerExtension(WeightSyncExtension):
    """Mixed into vLLM's worker class; its methods can be called through /collective_rpc."""

    rank: int

    def libra_ping(self) -> dict[str, Any]:
        """Which worker answers, and with which weight-transfer backends."""
        return {"rank": self.rank, "backend": BACKEND}


_register()
