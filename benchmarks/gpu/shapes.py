"""Model shapes that an engine can be started with, random weights and all: a folder with only a config.json."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Final

from libra.core.errors import UserError
from libra.cost.hardware import Model, find_model

MAX_MODEL_LEN: Final = 40960
"""Prompt and output of one request, tokens: max_position_embeddings of every published Qwen3 config.json."""


SHAPES: Final = {
    "qwen3-0.6b": "Qwen3-0.6B",
    "qwen3-1.7b": "Qwen3-1.7B",
    "qwen3-4b": "Qwen3-4B",
    "qwen3-8b": "Qwen3-8B",
    "qwen3-14b": "Qwen3-14B",
    "qwen3-32b": "Qwen3-32B",
    "qwen3-30b-a3b": "Qwen3-30B-A3B",
    "tiny": "Qwen3-tiny",
}
"""What the command line calls Qwen3 models of the catalogue. The MoE keeps four layers, to fit one GPU."""


def shape_of(name: str) -> Model:
    """The shape called `name`; UserError if there is none."""
    if name not in SHAPES:
        raise UserError(f"--model-shape {name}: unknown; choose one of {', '.join(SHAPES)}")
    model = find_model(SHAPES[name])
    return replace(model, num_layers=4) if model.num_experts else model


def model_config(shape: Model, dtype: str) -> dict[str, object]:
    """The config.json of a Qwen3 of this shape; rope and norm settings are those of the published ones."""
    mixture = {
        "architectures": ["Qwen3MoeForCausalLM"],
        "model_type": "qwen3_moe",
        "num_experts": shape.num_experts,
        "num_experts_per_tok": shape.experts_per_token,
        "moe_intermediate_size": shape.ffn,
        "norm_topk_prob": True,
    }
    return {
        "architectures": ["Qwen3ForCausalLM"],
        "model_type": "qwen3",
        "vocab_size": shape.vocabulary,
        "hidden_size": shape.hidden,
        "intermediate_size": shape.ffn,
        "num_hidden_layers": shape.num_layers,
        "num_attention_heads": shape.num_heads,
        "num_key_value_heads": shape.num_kv_heads,
        "head_dim": shape.head_dim,
        "max_position_embeddings": MAX_MODEL_LEN,
        "max_window_layers": shape.num_layers,
        "tie_word_embeddings": shape.tied_embeddings,
        "hidden_act": "silu",
        "rms_norm_eps": 1e-6,
        "rope_theta": 1e6,
        "rope_parameters": {"rope_type": "default", "rope_theta": 1e6},
        "attention_bias": False,
        "attention_dropout": 0.0,
        "initializer_range": 0.02,
        "use_sliding_window": False,
        "sliding_window": None,
        "use_cache": True,
        "bos_token_id": 0,
        "eos_token_id": 1,
        "dtype": dtype,
        "torch_dtype": dtype,
    } | (mixture if shape.num_experts else {})


def write_model(folder: Path, shape: Model, dtype: str) -> Path:
    """Write the config.json into `folder`, which is made, and return the folder."""
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "config.json").write_text(json.dumps(model_config(shape, dtype), indent=2) + "\n")
    return folder


def write_random_draft(folder: Path, shape: Model) -> Path:
    """Write a random EAGLE-3 draft for a dense model, in SpecForge's format and of the size that is priced."""
    import numpy as np
    from safetensors.numpy import save_file  # pyright: ignore[reportMissingImports]

    hidden, ffn, outputs = shape.hidden, shape.ffn, min(shape.vocabulary // 2, 32_000)
    queries, keys = shape.num_heads * shape.head_dim, shape.num_kv_heads * shape.head_dim
    layer = {
        **{f"self_attn.{name}_proj": (keys, 2 * hidden) for name in "kv"},
        **{"self_attn.q_proj": (queries, 2 * hidden), "self_attn.o_proj": (hidden, queries)},
        **{"mlp.gate_proj": (ffn, hidden), "mlp.up_proj": (ffn, hidden), "mlp.down_proj": (hidden, ffn)},
        **dict.fromkeys(("hidden_norm", "input_layernorm", "post_attention_layernorm"), (hidden,)),
    }
    sizes = {f"midlayer.{name}": size for name, size in layer.items()}
    sizes |= {"fc": (hidden, 3 * hidden), "norm": (hidden,), "lm_head": (outputs, hidden)}
    rng = np.random.default_rng(0)
    weights = {
        f"{name}.weight": (0.02 * rng.standard_normal(size, np.float32)).astype(np.float16)
        for name, size in sizes.items()
    }
    own: dict[str, object] = {
        "architectures": ["LlamaForCausalLMEagle3"],
        "model_type": "llama",
        "num_hidden_layers": 1,
    }
    own |= {"draft_vocab_size": outputs, "tie_word_embeddings": False}
    if shape.num_layers < 8:  # vLLM's default would name one layer twice.
        layers = {"eagle_aux_hidden_state_layer_ids": [0, 1, 2]}
        own |= layers | {"eagle_config": layers}  # The GPU's model runner in vLLM 0.26 reads only the first.
    folder.mkdir()
    (folder / "config.json").write_text(json.dumps(model_config(shape, "bfloat16") | own, indent=2) + "\n")
    save_file(weights | {"d2t": np.zeros(outputs, np.int64)}, folder / "model.safetensors")
    return folder
