"""Tiny random models with trained drafts that are often right.

Each model's embedding outweighs its layers, so the next token follows mostly from the last one. Each draft hands that
token's embedding to the model's output layer.
"""

import json

import numpy as np
from safetensors.numpy import load_file, save_file

from executor.testing.tiny_model import make_tiny_model
from tests.support.tiny_families import make_family

WIDTH = 128


def _sharpened(folder):
    weights = load_file(folder / "model.safetensors")
    return weights | {
        "model.embed_tokens.weight": 100 * weights["model.embed_tokens.weight"],
        "lm_head.weight": 4 * weights["lm_head.weight"],
    }


def _save(weights, folder):
    arrays = {name: np.ascontiguousarray(each, np.float32).copy() for name, each in weights.items()}
    save_file(arrays, folder / "model.safetensors", {"format": "pt"})


def with_eagle3(root):
    """Return the folders of a Qwen3 and its draft, in which each token attends to itself."""
    model = make_tiny_model(root / "qwen3", hidden_size=WIDTH, initializer_range=0.1)
    weights, draft, rng = _sharpened(model), root / "eagle3", np.random.default_rng(0)
    _save(weights, model)
    draft.mkdir()
    config = {
        "architectures": ["LlamaForCausalLMEagle3"], "model_type": "llama", "hidden_size": WIDTH, "head_dim": 32,
        "intermediate_size": WIDTH, "num_hidden_layers": 1, "num_attention_heads": 4, "num_key_value_heads": 4,
        "vocab_size": 512, "draft_vocab_size": 512, "max_position_embeddings": 4096, "tie_word_embeddings": False,
        "eagle_config": {"eagle_aux_hidden_state_layer_ids": [0, 1, 2]},
        "eagle_aux_hidden_state_layer_ids": [0, 1, 2],  # The GPU's model runner in vLLM 0.26 reads only this.
    }  # fmt: skip
    (draft / "config.json").write_text(json.dumps(config))
    embedding, small = np.eye(WIDTH, 2 * WIDTH), 1e-3 * rng.normal(size=(WIDTH, 3 * WIDTH))
    layer = {f"self_attn.{name}_proj": scale * embedding for name, scale in (("q", 3), ("k", 3), ("v", 100))}
    layer |= {f"mlp.{name}_proj": small[:, :WIDTH] for name in ("gate", "up", "down")}
    layer |= dict.fromkeys(("hidden_norm", "input_layernorm", "post_attention_layernorm"), np.ones(WIDTH))
    layer["self_attn.o_proj"] = np.eye(WIDTH)
    own = {f"midlayer.{name}.weight": each for name, each in layer.items()} | {"fc.weight": small}
    # An output layer that equals the model's would be shared with it.
    ends = {"norm.weight": weights["model.norm.weight"], "lm_head.weight": 2 * weights["lm_head.weight"]}
    _save(own | ends, draft)
    return model, draft


def with_mtp(root):
    """Return the folder of a GLM-4.5 with a head, which is its layer 2."""
    model = make_family("glm4_moe", root / "glm4_moe")
    weights, config = _sharpened(model), json.loads((model / "config.json").read_text())
    (model / "config.json").write_text(json.dumps(config | {"num_nextn_predict_layers": 1}))
    head = {
        name.removeprefix("model.layers.1."): each for name, each in weights.items() if ".layers.1." in name
    }
    head |= dict.fromkeys(("enorm.weight", "hnorm.weight"), np.ones(WIDTH)) | {
        "eh_proj.weight": 100 * np.eye(WIDTH, 2 * WIDTH),
        "embed_tokens.weight": weights["model.embed_tokens.weight"],
        "shared_head.norm.weight": weights["model.norm.weight"],
        "shared_head.head.weight": weights["lm_head.weight"],
    }
    _save(weights | {f"model.layers.2.{name}": each for name, each in head.items()}, model)
    return model
