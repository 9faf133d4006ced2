"""PyTorch replacements for the layer components that Megatron takes from TransformerEngine.

Megatron still provides parallel linear layers, MoE routing, recomputation and pipelining. Weight names match
Megatron's own layers.
"""

from functools import partial
from typing import Any

import torch
import torch.nn.functional as functional
from megatron.core import parallel_state
from megatron.core.fusions.fused_bias_dropout import get_bias_dropout_add
from megatron.core.tensor_parallel import ColumnParallelLinear, RowParallelLinear
from megatron.core.transformer.moe.moe_layer import MoELayer, MoESubmodules
from megatron.core.transformer.spec_utils import ModuleSpec
from megatron.core.transformer.transformer_block import TransformerBlockSubmodules
from megatron.core.transformer.transformer_layer import TransformerLayer, TransformerLayerSubmodules
from torch import Tensor
from torch.nn import Module, Parameter
from torch.utils.checkpoint import checkpoint

from executor.trainer.common import kernels
from executor.trainer.mcore.attention import FlashAttention, Sequences
from executor.trainer.mcore.kernels import PLAIN, Kernels
from executor.trainer.mcore.kernels.head_exchange import attend_by_heads
from executor.trainer.models.shape import ModelShape
from libra.config.executor.trainer import TrainerConfig


def block_spec(shape: ModelShape, config: TrainerConfig) -> Any:
    """Return the Megatron spec for the transformer layers of one pipeline stage."""
    parts: dict[str, Any] = {
        "input_layernorm": RmsNorm,
        "self_attention": ModuleSpec(SelfAttention, params={"shape": shape, "trainer": config}),
        "self_attn_bda": get_bias_dropout_add,
        "pre_mlp_layernorm": RmsNorm,
        "mlp": Mixture if shape.num_experts else DenseMlp,
        "mlp_bda": get_bias_dropout_add,
    }
    layer: Any = ModuleSpec(_Layer, submodules=TransformerLayerSubmodules(**parts))
    count = shape.num_layers // config.train_pp_size
    return TransformerBlockSubmodules([layer] * count, parts["input_layernorm"])


def use_kernels(model: Module, chosen: Kernels) -> None:
    """Configure the model's layers to use the `chosen` kernels."""
    for module in model.modules():
        if isinstance(module, _Layer | SelfAttention | DenseMlp):
            module.chosen = chosen
        elif isinstance(module, ColumnParallelLinear | RowParallelLinear):
            module.gradient_accumulation_fusion = chosen.weight_gradients is not None


class RmsNorm(Module):
    """An RMSNorm layer.

    Under sequence parallelism, TP ranks see different tokens, so Megatron sums the weight's gradient across
    them.
    """

    def __init__(self, config: Any, hidden_size: int, eps: float, **_: Any) -> None:
        super().__init__()
        self.eps = eps
        self.weight = _parameter(torch.ones(hidden_size, dtype=config.params_dtype), config.sequence_parallel)

    def forward(self, hidden: Tensor) -> Tensor:
        """Normalize the last dimension."""
        return functional.rms_norm(hidden, self.weight.shape, self.weight, self.eps)


class SelfAttention(Module):
    """Grouped-query attention with rotary positions."""

    chosen: Kernels = PLAIN

    def __init__(self, config: Any, shape: ModelShape, trainer: TrainerConfig, **_: Any) -> None:
        super().__init__()
        size = shape.head_dim
        self._heads = (
            shape.num_kv_heads // trainer.train_tp_size,
            shape.num_heads // shape.num_kv_heads + 2,
            size,
        )
        self._recompute, self._eps = trainer.recompute == "selective", shape.norm_epsilon
        self.linear_qkv = _column(config, (shape.num_heads + 2 * shape.num_kv_heads) * size, shape.qkv_bias)
        self.linear_proj = _row(config, shape.num_heads * size)
        self.q_layernorm, self.k_layernorm = (
            RmsNorm(config, size, self._eps) if shape.qk_norm else None for _ in "qk"
        )
        self._scale = config.softmax_scale
        self.core_attention = FlashAttention(config.softmax_scale, fused=trainer.attention == "flash")
        frequencies = 1.0 / shape.rope_theta ** (torch.arange(0, size, 2, dtype=torch.float32) / size)
        if shape.rope_scaling:
            frequencies *= frequencies.new_tensor(
                shape.rope_scaling.frequency_factors(shape.rope_theta, size)
            )
        self._frequencies = frequencies.to("cuda")  # Not a buffer, because buffers are cast to bfloat16.

    def forward(self, hidden: Tensor, packed_seq_params: Sequences | None = None, **_: Any) -> Any:
        """Apply self-attention to `hidden` [s, b, h], as b separate sequences unless they are packed."""
        qkv = self.linear_qkv(hidden)[0]
        length, count = qkv.shape[:2]
        sequences = packed_seq_params or Sequences(
            positions=torch.arange(length, device=qkv.device).repeat(count),
            query_lengths=(length,) * count,
            key_lengths=(length,) * count,
        )
        query, key, value = self.chosen.split_heads(
            qkv.transpose(0, 1).reshape(-1, *self._heads),
            *sequences.rotation(self._frequencies),
            query_norm=self.q_layernorm.weight if self.q_layernorm else None,
            key_norm=self.k_layernorm.weight if self.k_layernorm else None,
            eps=self._eps,
        )
        attend: Any = self.core_attention.packed
        if self.chosen.attention and sequences.runs:
            attend = partial(custom_attention, self.chosen.attention, scale=self._scale)
        if self._recompute and torch.is_grad_enabled():
            attend = partial(checkpoint, attend, use_reentrant=False, preserve_rng_state=False)
        context = attend(query, key, value, sequences)
        return self.linear_proj(context.unflatten(0, (count, length)).transpose(0, 1))


def custom_attention(
    kernel: Any, query: Tensor, key: Tensor, value: Tensor, sequences: Sequences, scale: float | None = None
) -> Tensor:
    """Compute causal attention over packed sequences with a custom kernel, returning [n, heads * d].

    This replaces `FlashAttention.packed`. The kernel needs whole sequences, so context-parallel ranks first
    reshard the inputs by head instead of by token.
    """
    attend = partial(kernel, sequences=sequences, scale=scale)
    if sequences.order is None:
        return attend(query, key, value).flatten(1)
    ranks = parallel_state.get_context_parallel_group()
    return attend_by_heads(attend, query, key, value, sequences.order, ranks).flatten(1)


class DenseMlp(Module):
    """A dense SwiGLU MLP."""

    chosen: Kernels = PLAIN

    def __init__(self, config: Any, **_: Any) -> None:
        super().__init__()
        self.linear_fc1 = _column(config, 2 * config.ffn_hidden_size, bias=False)
        self.linear_fc2 = _row(config, config.ffn_hidden_size)

    def forward(self, hidden: Tensor, **_: Any) -> Any:
        """Apply the MLP and return (output, None), since Megatron expects a bias too."""
        gate_up = self.linear_fc1(hidden)[0]
        return self.linear_fc2(self.chosen.swiglu(gate_up.flatten(0, 1)).unflatten(0, gate_up.shape[:2]))


class GroupedExperts(Module):
    """This rank's MoE experts, stacked into two weights so that each projection is one grouped matmul."""

    def __init__(self, num_local_experts: int, config: Any, **_: Any) -> None:
        super().__init__()
        width, hidden = config.moe_ffn_hidden_size // config.expert_tensor_parallel_size, config.hidden_size

        def stacked(*size: int) -> Parameter:
            values = torch.empty(num_local_experts, *size, dtype=config.params_dtype, device="cuda")
            return _parameter(values.normal_(std=config.init_method_std), expert=True)

        self.linear_fc1, self.linear_fc2 = stacked(2 * width, hidden), stacked(hidden, width)

    def forward(self, rows: Tensor, counts: Tensor, probs: Tensor) -> tuple[Tensor, None]:
        """Apply the experts to tokens sorted by expert, given per-expert `counts` and router `probs`."""
        gate_up = kernels.grouped_linear(rows, self.linear_fc1, counts)
        return kernels.grouped_linear(kernels.swiglu(gate_up, probs), self.linear_fc2, counts), None


class Mixture(MoELayer):
    """An MoE layer with routing replay, using Megatron's router and dispatcher with `GroupedExperts`.

    Attributes:
        replayed: The experts [tokens, top-k] that the next forward pass must use. -1 lets the router choose.
    """

    replayed: Tensor | None = None

    def __init__(self, config: Any, **arguments: Any) -> None:
        experts: Any = GroupedExperts
        super().__init__(config, MoESubmodules(experts=experts), **arguments)

    def forward(self, *arguments: Any, **more: Any) -> Any:
        """Run Megatron's MoE forward pass, then clear the routing tensors left on the dispatcher.

        Megatron before 0.21 keeps them, and their autograd graph would retain the layer's input and its
        gradient until the next step.
        """
        output = super().forward(*arguments, **more)
        dispatcher: Any = self.token_dispatcher
        dispatcher.probs = dispatcher.routing_map = dispatcher.reversed_local_input_permutation_mapping = None
        return output

    def route(self, hidden: Tensor, *arguments: Any, **more: Any) -> Any:
        """Return the routing weights and selection mask, both [tokens, experts].

        Routing replay fixes the selected experts but not their weights.
        """
        replayed, self.replayed = self.replayed, None
        if replayed is None:
            return super().route(hidden, *arguments, **more)
        router: Any = self.router
        logits = router.gating(hidden).flatten(0, 1)
        chosen = torch.where(replayed < 0, logits.detach().topk(replayed.shape[1]).indices, replayed.long())
        if self.config.moe_router_pre_softmax:
            weights = logits.softmax(-1).gather(1, chosen)
        else:
            weights = logits.gather(1, chosen).softmax(-1)
        is_chosen = torch.zeros_like(logits, dtype=torch.bool).scatter_(1, chosen, True)
        return torch.zeros_like(logits).scatter(1, chosen, weights), is_chosen


class _Layer(TransformerLayer):
    """A Megatron transformer layer with MoE routing replay and an optional fused add-and-norm kernel.

    The routing is set on every call, so recomputation and pipelining use the correct micro-batch's routing.
    """

    chosen: Kernels = PLAIN

    def forward(self, hidden_states: Tensor, *arguments: Any, **inputs: Any) -> Any:
        sequences: Sequences | None = inputs.get("packed_seq_params")
        if sequences is not None and sequences.routed_experts is not None:
            mixture: Any = self.mlp
            mixture.replayed = sequences.routed_experts[:, self.layer_number - 1]
        if (add_norm := self.chosen.add_norm) is None:
            return super().forward(hidden_states, *arguments, **inputs)
        first: Any = self.input_layernorm
        second: Any = self.pre_mlp_layernorm
        stream, normed = add_norm(hidden_states, None, first.weight, first.eps)
        attended = self.self_attention(normed, packed_seq_params=sequences)[0]
        stream, normed = add_norm(stream, attended, second.weight, second.eps)
        mlp: Any = self.mlp
        return stream + mlp(normed)[0], None  # There is no cross-attention, so there is no context.


def _parameter(values: Tensor, sequence_parallel: bool = False, *, expert: bool = False) -> Parameter:
    """Create a parameter with the flags that tell Megatron which ranks to sum its gradient over."""
    parameter: Any = Parameter(values)
    parameter.sequence_parallel, parameter.allreduce = sequence_parallel, not expert
    return parameter


def _column(config: Any, width: int, bias: bool) -> Any:
    return ColumnParallelLinear(
        config.hidden_size,
        width,
        config=config,
        init_method=config.init_method,
        bias=bias,
        gather_output=False,
    )


def _row(config: Any, width: int) -> Any:
    return RowParallelLinear(
        width,
        config.hidden_size,
        config=config,
        init_method=config.output_layer_init_method,
        bias=False,
        input_is_parallel=True,
        skip_bias_add=True,
    )
