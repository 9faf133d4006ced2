"""Decoder layer types, with their parameter counts, FLOPs, and KV cache or recurrent state sizes.

A layer is a token mixer (attention or a recurrence) followed by a feed-forward block; either may be absent.
The cost models read only these quantities, so a new model family does not change them. Cache sizes follow
vLLM 0.32 (`kv_cache_interface.py` and `mamba_utils.py`), without page padding.
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import Annotated, Final, Literal, NamedTuple

from libra.core.ranges import within
from libra.core.settings import WARNS

MAX_RANK: Final = 512
"""The largest LoRA rank that vLLM supports."""
_NOT_SERVED: Final = ("kv_b_proj",)
"""Matrices that cannot be adapted. vLLM folds this latent attention matrix into its kernel, and would ignore
the adapter.
"""


class Projection(NamedTuple):
    """A linear layer outside the routed experts, named as in transformers (such as `q_proj`)."""

    name: str
    inputs: int
    outputs: int


def fused(projections: tuple[Projection, ...], name: str, *parts: str) -> tuple[Projection, ...]:
    """Return the projections with those in `parts`, which share an input, fused into one called `name`."""
    joined = [each for each in projections if each.name in parts]
    whole = Projection(name, joined[0].inputs, sum(each.outputs for each in joined))
    return (whole, *(each for each in projections if each.name not in parts))


@dataclass(frozen=True, slots=True)
class Mixer:
    """The sizes and FLOPs of a layer's token-mixing block, which is attention or a recurrence.

    Widths are elements per token, summed over all heads unless stated otherwise.

    Attributes:
        params: The projections' parameters.
        copied_params: The part of `params` replicated on every TP rank of an engine.
        heads: The head count, which the TP size must divide.
        kv_heads: The KV head count. They are replicated if the TP size is larger.
        elementwise_width: Elements that are normalized, rotated or gated.
        exchanged_width: Elements sent to other context-parallel ranks.
        kept_width: Elements saved for the backward pass.
        kv_width: Elements cached per KV head.
        pair_flops: FLOPs per pair of query and attended token, in prefill or training.
        decode_flops: FLOPs per pair of query and attended token, in decoding.
        window: The maximum number of attended tokens, or 0 for no limit.
        is_sparse: Whether an indexer selects those tokens from the whole context, which stays cached.
        index_bytes: The indexer's cache per token.
        index_flops: The indexer's FLOPs per token pair.
        state_bytes: The recurrent state per sequence that is sharded by `heads`.
        group_state_bytes: The recurrent state per sequence for each of the `kv_heads`.
        scan_flops: The recurrence's FLOPs per token.
        has_own_cache: False if the layer reuses an earlier layer's keys and values.
    """

    kind: Literal["none", "attention", "latent", "linear"] = "none"
    params: int = 0
    copied_params: int = 0
    norm_params: int = 0
    heads: int = 0
    kv_heads: int = 0
    elementwise_width: int = 0
    exchanged_width: int = 0
    kept_width: int = 0
    kv_width: int = 0
    pair_flops: int = 0
    decode_flops: int = 0
    window: int = 0
    is_sparse: bool = False
    index_bytes: int = 0
    index_flops: int = 0
    state_bytes: int = 0
    group_state_bytes: int = 0
    scan_flops: int = 0
    has_own_cache: bool = True
    projections: tuple[Projection, ...] = field(default=(), compare=False, repr=False)

    def kv_bytes(self, tp: int, number_bytes: int) -> int:
        """Return the bytes of one token's keys and values on one of `tp` GPUs, at `number_bytes` per element."""
        return -(-self.kv_heads // tp) * self.kv_width * number_bytes

    def cached_bytes(self, tp: int, number_bytes: int) -> int:
        """Return the per-GPU KV cache bytes per token, or 0 if the layer reuses another layer's cache."""
        return self.kv_bytes(tp, number_bytes) * self.has_own_cache

    def recurrent_bytes(self, tp: int) -> int:
        """Return the bytes of one sequence's recurrent state on one of `tp` GPUs."""
        return self.state_bytes // tp + -(-self.kv_heads // tp) * self.group_state_bytes


@dataclass(frozen=True, slots=True)
class FeedForward:
    """The sizes of a feed-forward block: a dense FFN, routed experts, or both (shared experts).

    `params` and `width` describe the dense part, which every token passes through. `expert_params` and
    `expert_width` describe one routed expert.
    """

    params: int = 0
    width: int = 0
    num_experts: int = 0
    experts_per_token: int = 0
    expert_params: int = 0
    expert_width: int = 0
    router_params: int = 0
    projections: tuple[Projection, ...] = field(default=(), compare=False, repr=False)


@dataclass(frozen=True, slots=True)
class Layer:
    """One decoder layer, made of a token mixer and a feed-forward block.

    Attributes:
        norm_params: The parameters of the norms around the blocks.
        num_blocks: 1 if the mixer or the FFN is absent. Under TP, each block ends in an all-reduce.
        lookup_params: The size of the layer's own token embedding table. Each token reads one row.
    """

    mixer: Mixer
    ffn: FeedForward
    norm_params: int
    num_blocks: int = 2
    lookup_params: int = 0

    @property
    def split_params(self) -> int:
        """The number of parameters that TP shards, excluding routed experts."""
        return self.mixer.params + self.ffn.params

    @property
    def small_params(self) -> int:
        """The number of norm and router parameters, which are replicated on every rank."""
        return self.norm_params + self.mixer.norm_params + self.ffn.router_params


def attention(
    hidden: int,
    heads: int,
    kv_heads: int,
    head_dim: int,
    *,
    bias: bool = False,
    qk_norm: bool = False,
    gated: bool = False,
    window: int = 0,
) -> Mixer:
    """Return the sizes and FLOPs of a grouped-query attention block.

    Args:
        bias: Whether Q, K and V have biases.
        gated: Whether an extra projection gates the output.
    """
    qkv = head_dim * (heads * (1 + gated) + 2 * kv_heads)
    return Mixer(
        kind="attention",
        params=hidden * (qkv + heads * head_dim) + qkv * bias,
        norm_params=2 * head_dim * qk_norm,
        heads=heads,
        kv_heads=kv_heads,
        elementwise_width=qkv,
        exchanged_width=2 * kv_heads * head_dim,
        kept_width=qkv + heads * head_dim + head_dim * (heads + kv_heads) * qk_norm,
        kv_width=2 * head_dim,
        pair_flops=4 * heads * head_dim,
        decode_flops=4 * heads * head_dim,
        window=window,
        projections=(
            Projection("q_proj", hidden, heads * head_dim * (1 + gated)),
            Projection("k_proj", hidden, kv_heads * head_dim),
            Projection("v_proj", hidden, kv_heads * head_dim),
            Projection("o_proj", heads * head_dim, hidden),
        ),
    )


def latent_attention(
    hidden: int, heads: int, *, q_rank: int, kv_rank: int, nope_dim: int, rope_dim: int, value_dim: int
) -> Mixer:
    """Return the sizes and FLOPs of a multi-head latent attention block (arXiv 2405.04434).

    Every TP rank caches the whole latent. Decoding attends to it directly, while prefill expands it into
    heads. `q_rank` is 0 if queries are not compressed.
    """
    key_dim = nope_dim + rope_dim
    down = hidden * (q_rank + kv_rank + rope_dim)
    up = heads * ((q_rank or hidden) * key_dim + kv_rank * (nope_dim + value_dim))
    qkv = heads * (2 * key_dim + value_dim)
    queries = (Projection("q_a_proj", hidden, q_rank), Projection("q_b_proj", q_rank, heads * key_dim))
    return Mixer(
        kind="latent",
        params=down + up + heads * value_dim * hidden,
        copied_params=down,
        norm_params=q_rank + kv_rank,
        heads=heads,
        kv_heads=1,
        elementwise_width=2 * heads * rope_dim + q_rank + kv_rank,
        exchanged_width=heads * (key_dim + value_dim),
        kept_width=qkv + heads * value_dim + 2 * (q_rank + kv_rank),
        kv_width=kv_rank + rope_dim,
        pair_flops=2 * heads * (key_dim + value_dim),
        decode_flops=2 * heads * (2 * kv_rank + rope_dim),
        projections=(
            *(queries if q_rank else [Projection("q_proj", hidden, heads * key_dim)]),
            Projection("kv_a_proj_with_mqa", hidden, kv_rank + rope_dim),
            Projection("kv_b_proj", kv_rank, heads * (nope_dim + value_dim)),
            Projection("o_proj", heads * value_dim, hidden),
        ),
    )


def with_indexer(latent: Mixer, hidden: int, *, q_rank: int, heads: int, head_dim: int, top_k: int) -> Mixer:
    """Add the indexer of DeepSeek's sparse attention (arXiv 2512.02556) to a latent attention block.

    The indexer caches FP8 keys, with one scale per 128 elements.
    """
    params = q_rank * heads * head_dim + hidden * (head_dim + heads)
    return replace(
        latent,
        params=latent.params + params,
        copied_params=latent.copied_params + params,
        norm_params=latent.norm_params + 2 * head_dim,
        window=top_k,
        is_sparse=True,
        index_bytes=head_dim + 4 * -(-head_dim // 128),
        index_flops=2 * heads * head_dim,
    )


def recurrence(
    hidden: int,
    *,
    heads: int,
    head_dim: int,
    groups: int,
    state_dim: int,
    kernel: int,
    number_bytes: int,
    delta: bool,
) -> Mixer:
    """Return the sizes and FLOPs of a Mamba-2 block, or of a Gated DeltaNet block if `delta` is set.

    Each head has a `head_dim` x `state_dim` state with `number_bytes` per element. The heads form `groups`
    that share queries and keys. A convolution keeps its last `kernel - 1` inputs in bf16. See arXiv
    2405.21060 and 2412.06464.
    """
    inner, shared = heads * head_dim, 2 * groups * state_dim
    projected = 2 * inner + shared + heads * (1 + delta)
    widths = {"in_proj_qkv": inner + shared, "in_proj_z": inner, "in_proj_b": heads, "in_proj_a": heads}
    inputs = [
        Projection(name, hidden, size) for name, size in (widths if delta else {"in_proj": projected}).items()
    ]
    return Mixer(
        kind="linear",
        params=hidden * (projected + inner) + (inner + shared) * (kernel + (not delta)),
        norm_params=2 * heads + head_dim if delta else 3 * heads + inner,
        heads=heads,
        kv_heads=groups,
        elementwise_width=inner,
        exchanged_width=projected + inner,
        kept_width=projected + shared + 3 * inner,
        state_bytes=inner * (state_dim * number_bytes + 2 * (kernel - 1)),
        group_state_bytes=2 * state_dim * 2 * (kernel - 1),
        scan_flops=2 * (2 + delta) * inner * state_dim,
        projections=(*inputs, Projection("out_proj", inner, hidden)),
    )


def dense(hidden: int, width: int, *, gated: bool = True) -> FeedForward:
    """Return the sizes of a dense FFN with up and down projections, plus a gate if `gated`."""
    inputs = [Projection(name, hidden, width) for name in ("gate_proj", "up_proj")[not gated :]]
    projections = (*inputs, Projection("down_proj", width, hidden)) if width else ()
    return FeedForward(params=(2 + gated) * hidden * width, width=width, projections=projections)


def experts(
    hidden: int, width: int, count: int, per_token: int, *, shared_width: int = 0, gated: bool = True
) -> FeedForward:
    """Return the sizes of an MoE block with `count` routed experts, each of the given `width`.

    `shared_width` is the combined width of the shared experts.
    """
    return replace(
        dense(hidden, shared_width, gated=gated),
        num_experts=count,
        experts_per_token=per_token,
        expert_params=(2 + gated) * hidden * width,
        expert_width=width,
        router_params=hidden * count,
    )


def count_lookup_params(kinds: Iterable[tuple[Layer, int]]) -> int:
    """Return the parameter count of the per-layer token embeddings, which are looked up but never multiplied."""
    return sum(count * layer.lookup_params for layer, count in kinds)


@dataclass(frozen=True, slots=True)
class LoraConfig:
    """Settings for LoRA, which trains a low-rank adapter and keeps the base weights frozen."""

    rank: int = 16
    """The rank of each adapter, from 1 to 512."""
    alpha: float = 32.0
    """The LoRA scaling parameter. An adapter's output is multiplied by alpha / rank."""
    target_modules: tuple[str, ...] = ()
    """The linear layers to adapt, by the last part of their names in transformers, such as `q_proj`. If
    empty, all linear layers of attention and of dense or shared FFNs are adapted. Routed experts stay frozen.
    """
    adapter_path: str = ""
    """The directory of a peft adapter to start from, or empty for a new adapter. It supplies the defaults of
    `rank`, `alpha` and `target_modules`, and the base model with this adapter is the reference policy. It is
    set automatically if `model_path` contains an adapter.
    """
    dropout: Annotated[float, WARNS] = 0.0
    """The dropout probability for each adapter's inputs, applied only while computing gradients."""

    def __post_init__(self) -> None:
        if not 1 <= self.rank <= MAX_RANK:
            raise ValueError(
                f"rank must be from 1 to {MAX_RANK}, got {self.rank}; to train all weights, set lora to null"
            )
        if not 0 < self.alpha < math.inf:
            raise ValueError(f"alpha must be above 0, got {self.alpha:g}; twice the rank is usual")
        within(self, "[0, 1)", "dropout")
        object.__setattr__(self, "target_modules", tuple(sorted(set(self.target_modules))))

    def adapted(self, layer: Layer) -> list[Projection]:
        """Return the weight matrices of `layer` that get a LoRA adapter."""
        return [each for each in _servable(layer) if each.name in (self.target_modules or (each.name,))]

    def params(self, layer: Layer) -> int:
        """Return the number of LoRA adapter parameters in `layer`."""
        return self.rank * sum(each.inputs + each.outputs for each in self.adapted(layer))


def target_names(layers: Iterable[Layer]) -> list[str]:
    """Return the names that are valid in LoRA's `target_modules` for these layers."""
    return list(dict.fromkeys(each.name for layer in layers for each in _servable(layer)))


def _servable(layer: Layer) -> list[Projection]:
    return [
        each for each in (*layer.mixer.projections, *layer.ffn.projections) if each.name not in _NOT_SERVED
    ]
