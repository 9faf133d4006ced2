"""Construction of a sharded Megatron GPT model from Qwen or Llama weights in Hugging Face format.

TransformerEngine is not needed (`executor.trainer.mcore.layers`). The rank order is TP, then CP, DP and
PP.
"""

from contextlib import ExitStack
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torch.nn.functional as functional
from megatron.core import parallel_state
from megatron.core.distributed import (
    DistributedDataParallel,
    DistributedDataParallelConfig,
)
from megatron.core.models.gpt import GPTModel
from megatron.core.tensor_parallel import (
    copy_to_tensor_model_parallel_region,
    model_parallel_cuda_manual_seed,
)
from megatron.core.transformer import TransformerConfig
from megatron.core.transformer.module import Float16Module
from megatron.core.transformer.moe import moe_utils
from safetensors import safe_open
from torch import Tensor

from executor.trainer.common.backend import RankPosition
from executor.trainer.mcore.layers import block_spec
from executor.trainer.mcore.shards import shards_of
from executor.trainer.models import mapping
from executor.trainer.models.shape import ModelShape, weight_files
from libra.config.executor.trainer import TrainerConfig
from libra.core.errors import UserError


def init_ranks(config: TrainerConfig, timeout_s: float) -> RankPosition:
    """Create Megatron's process groups and return this rank's position in them.

    The default process group must exist.
    """
    parallel_state.initialize_model_parallel(
        tensor_model_parallel_size=config.train_tp_size,
        pipeline_model_parallel_size=config.train_pp_size,
        context_parallel_size=config.train_cp_size,
        expert_model_parallel_size=config.train_ep_size,
        expert_tensor_parallel_size=config.train_etp_size,
        distributed_timeout_minutes=max(1, round(timeout_s / 60)),
        create_gloo_process_groups=False,
    )
    model_parallel_cuda_manual_seed(config.seed)
    return RankPosition(
        rank=dist.get_rank(),
        tp_rank=parallel_state.get_tensor_model_parallel_rank(),
        dp_rank=parallel_state.get_data_parallel_rank(),
        dp_size=parallel_state.get_data_parallel_world_size(),
        pp_rank=parallel_state.get_pipeline_model_parallel_rank(),
        pp_size=config.train_pp_size,
        control=dist.new_group(backend="gloo", timeout=timedelta(seconds=timeout_s)),
        cp_rank=parallel_state.get_context_parallel_rank(),
    )


class HiddenStateGPT(GPTModel):
    """A GPT model that returns hidden states, so that the caller can compute logits in chunks.

    Attributes:
        logits_chunk_tokens: The maximum tokens per chunk, or 0 for no limit.
    """

    shape: ModelShape

    def __init__(self, logits_chunk_tokens: int, **arguments: Any) -> None:
        super().__init__(**arguments)
        self.logits_chunk_tokens = logits_chunk_tokens

    def _postprocess(self, hidden_states: Tensor, *_: Any, **__: Any) -> Tensor:
        return hidden_states

    def logits(self, rows: Tensor) -> Tensor:
        """Project hidden states [n, h] onto this rank's vocabulary shard, on the last pipeline stage only."""
        is_tied = self.share_embeddings_and_output_weights
        weight: Any = self.shared_embedding_or_output_weight() if is_tied else self.output_layer.weight
        # Megatron's bfloat16 wrapper has upcast the rows to float32, so casting back is lossless.
        return functional.linear(copy_to_tensor_model_parallel_region(rows.to(weight.dtype)), weight)


def build_model(
    shape: ModelShape, config: TrainerConfig, place: RankPosition, folder: str | Path | None
) -> Any:
    """Build this rank's shard of the Megatron model, with weights from `folder`, or random ones if None.

    The result is in the form that Megatron's pipeline schedules accept.
    """
    on_cpu = not torch.cuda.is_available()
    settings = _settings(shape, config, on_cpu)
    model: Any = HiddenStateGPT(
        config.logits_chunk_tokens,
        config=settings,
        transformer_layer_spec=block_spec(shape, config),
        vocab_size=shape.vocab_size,
        max_sequence_length=config.max_seq_length_tokens,
        pre_process=place.pp_rank == 0,
        post_process=place.is_last_stage,
        share_embeddings_and_output_weights=shape.tied_embeddings,
        position_embedding_type="none",  # The layers apply RoPE with each packed token's own position.
    )
    model.shape = shape
    if not on_cpu:
        model.cuda()
    if settings.bf16:
        model = Float16Module(settings, model)
    if folder is not None:
        load_hf(model, shape, folder)
    return model


def for_training(model: Any) -> Any:
    """Wrap a model in Megatron's DDP, with float32 gradient buffers that are reduced once per step.

    The buffers are the same with or without a distributed optimizer.
    """
    wrapped = DistributedDataParallel(
        config=unwrapped(model).config,
        ddp_config=DistributedDataParallelConfig(grad_reduce_in_fp32=True),
        module=model,
    )
    wrapped.train()
    return wrapped


def unwrapped(model: Any) -> Any:
    """Return the `GPTModel` inside Megatron's wrappers."""
    while not isinstance(model, GPTModel):
        model = model.module
    return model


@torch.no_grad()
def load_hf(model: Any, shape: ModelShape, folder: str | Path) -> None:
    """Load this rank's weight shards from a Hugging Face model directory.

    A missing or misshapen weight raises `UserError`.
    """
    files = weight_files(folder)
    with ExitStack() as stack:
        opened: dict[Path, Any] = {}
        wanted = [
            (shard.tensor_group, *each) for shard in shards_of(unwrapped(model)) for each in shard.matrices()
        ]
        for group, name, weight in wanted:
            rule = mapping.rule_of(name, shape)
            tensors = []
            for hf_name in rule.hf_names:
                if hf_name not in files:
                    raise UserError(f"model {folder}: its weights lack {hf_name}; use a complete model")
                file = files[hf_name]
                if file not in opened:
                    opened[file] = stack.enter_context(safe_open(file, framework="pt"))
                tensors.append(opened[file].get_tensor(hf_name))
            part = mapping.to_megatron(rule, tensors, shape, group.rank(), group.size())
            if part.shape != weight.shape:
                raise UserError(
                    f"model {folder}: {rule.hf_names[0]} has shape {tuple(part.shape)} where config.json asks "
                    f"for {tuple(weight.shape)}; use config and weights of one model"
                )
            weight.copy_(part)


def _settings(shape: ModelShape, config: TrainerConfig, on_cpu: bool) -> TransformerConfig:
    dtype = getattr(torch, config.dtype)
    moe_options: dict[str, Any] = {}
    if shape.num_experts:
        # Megatron 0.16 checks this name to detect TransformerEngine, but leaves it undefined if that is
        # missing.
        namespace: Any = moe_utils
        namespace.te_general_gemm = getattr(moe_utils, "te_general_gemm", None)
        moe_options = {
            "num_moe_experts": shape.num_experts,
            "moe_ffn_hidden_size": shape.ffn_size,
            "moe_router_topk": shape.experts_per_token,
            # Softmax over the top-k experts equals softmax over all experts, renormalized over the top-k.
            "moe_router_pre_softmax": not shape.normalize_expert_weights,
            "moe_router_load_balancing_type": "none",
            "moe_aux_loss_coeff": 0.0,
            "moe_router_dtype": "fp32",
            "expert_model_parallel_size": config.train_ep_size,
        }
    return TransformerConfig(
        num_layers=shape.num_layers,
        hidden_size=shape.hidden_size,
        num_attention_heads=shape.num_heads,
        num_query_groups=shape.num_kv_heads,
        kv_channels=shape.head_dim,
        ffn_hidden_size=shape.ffn_size,
        normalization="RMSNorm",
        layernorm_epsilon=shape.norm_epsilon,
        qk_layernorm=shape.qk_norm,
        add_qkv_bias=shape.qkv_bias,
        softmax_scale=shape.rope_scaling.score_factor / shape.head_dim**0.5 if shape.rope_scaling else None,
        gated_linear_unit=True,
        activation_func=functional.silu,
        add_bias_linear=False,
        hidden_dropout=0.0,
        attention_dropout=0.0,
        attention_softmax_in_fp32=True,
        tensor_model_parallel_size=config.train_tp_size,
        pipeline_model_parallel_size=config.train_pp_size,
        context_parallel_size=config.train_cp_size,
        expert_tensor_parallel_size=config.train_etp_size,
        sequence_parallel=config.sequence_parallel and config.train_tp_size > 1,
        variable_seq_lengths=True,
        moe_token_dispatcher_type="alltoall",  # The only dispatcher that supports variable lengths.
        pipeline_dtype=dtype,
        params_dtype=dtype,
        bf16=config.dtype == "bfloat16",
        use_cpu_initialization=on_cpu,
        # Megatron's own fused kernels need Apex or TransformerEngine.
        gradient_accumulation_fusion=False,
        bias_activation_fusion=False,
        bias_dropout_fusion=False,
        masked_softmax_fusion=False,
        apply_rope_fusion=False,
        persist_layer_norm=False,
        batch_p2p_comm=True,
        batch_p2p_sync=not on_cpu,
        deallocate_pipeline_outputs=False,
        **moe_options,
        **_recomputation(config, shape.num_layers // config.train_pp_size),
    )


def _recomputation(config: TrainerConfig, stage_layers: int) -> dict[str, Any]:
    """Return Megatron's activation recomputation settings, or {} unless `recompute` is `full`.

    The attention layer implements `recompute: selective` itself.
    """
    if config.recompute != "full":
        return {}
    layers = min(config.recompute_layers or stage_layers, stage_layers)
    return {"recompute_granularity": "full", "recompute_method": "block", "recompute_num_layers": layers}
