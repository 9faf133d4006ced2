"""The architecture, memory and step cost of a speculative decoding draft model (EAGLE-3 or MTP).

The draft model is one decoder layer that reads the policy model's hidden states.
"""

from dataclasses import replace
from functools import lru_cache
from typing import Final

from libra.core.errors import UserError
from libra.cost import layers
from libra.cost.hardware import BF16_BYTES, Gpu, Model
from libra.cost.serving.analytic import SHARES, analytic_cost
from libra.cost.serving.step_time import ReplicaCost

_EAGLE_VOCABULARY: Final = 32_000
"""The output vocabulary size of typical EAGLE-3 draft models, which keep only the most frequent tokens."""


def require_head(model: Model, method: str) -> None:
    """Raise `UserError` if `method` is `mtp` but the model has no multi-token prediction head."""
    if method == "mtp" and not model.has_mtp_head:
        raise UserError(
            f"speculation.method: mtp, but {model.name} has no multi-token prediction head; use eagle3"
        )


@lru_cache(maxsize=64)
def draft_of(model: Model, method: str) -> Model:
    """Return a typical one-layer draft model for speculative decoding with `model`.

    Its embeddings are marked as tied, so that only the output layer is counted.
    """
    hidden = model.hidden
    if method == "mtp":
        layer = next(each for each in reversed(model.layers or [model.kinds[0][0]]) if each.mixer.kv_width)
        inputs, own = 2 * hidden * hidden, model
    else:
        heads, kv_heads, width = model.num_heads, model.num_kv_heads, model.head_dim
        mixer = layers.attention(hidden, heads, kv_heads, width, bias=False, qk_norm=False)
        ffn = 3 * hidden if model.num_experts else model.ffn
        layer = layers.Layer(mixer, layers.dense(hidden, ffn), 3 * hidden)
        # EAGLE-3 merges three hidden states, and its attention also takes the token embedding as input.
        inputs = hidden * (3 * hidden + (heads + 2 * kv_heads) * width)
        vocabulary = min(model.vocabulary, _EAGLE_VOCABULARY)
        own = replace(model, vocabulary=vocabulary, weight_dtype="bf16", num_experts=0, experts_per_token=0)
    layer = replace(layer, mixer=replace(layer.mixer, params=layer.mixer.params + inputs))
    return replace(own, num_layers=1, layers=(layer,), tied_embeddings=True, lora=None)


def pass_cost(gpu: Gpu, model: Model, method: str, tp: int) -> ReplicaCost:
    """Return the draft model's cost as a `ReplicaCost`, in which a decode step is one draft pass.

    Raises:
        UserError: If `method` needs a head that the model lacks.
    """
    require_head(model, method)
    draft = draft_of(model, method)
    sampling_s = SHARES.seq_s * draft.vocabulary / model.vocabulary
    # No draft model was measured on a B200, so assume the lower bandwidth.
    return analytic_cost(gpu, draft, tp, 1, replace(SHARES, seq_s=sampling_s, has_full_b200_bandwidth=False))


def beside_draft(cost: ReplicaCost, model: Model, method: str, *, has_fixed_cache: bool) -> ReplicaCost:
    """Return the cost with its KV capacity reduced by the draft model's weights and KV cache.

    Args:
        has_fixed_cache: Whether the cache size in bytes is configured, so the draft's weights do not reduce
            it.

    Raises:
        UserError: If `mtp` is requested without a multi-token prediction head, or no KV cache remains.
    """
    require_head(model, method)
    draft, tp = draft_of(model, method), cost.tp
    shared = draft.embedding_params * BF16_BYTES / model.rank_tp(tp) if method == "mtp" else 0
    cache_bytes = cost.kv_capacity_tokens * model.kv_bytes_per_token(tp)
    cache_bytes -= 0 if has_fixed_cache else draft.served_bytes(tp) - shared
    tokens = int(cache_bytes // (model.kv_bytes_per_token(tp) + draft.kv_bytes_per_token(tp)))
    if tokens // cost.attention_ranks <= model.state_tokens(tp):
        raise UserError(
            f"the {method} draft leaves {model.name} no KV cache at tp {tp}; use a larger tp or "
            "gpu_memory_utilization"
        )
    return replace(cost, kv_capacity_tokens=tokens)
