"""A fast generator for a tiny random Qwen3 checkpoint with a byte-level tokenizer.

Run it as `python -m executor.testing.tiny_model OUT`. It needs numpy, safetensors and tokenizers, but not
torch.

The folder loads in transformers, vLLM and the trainer like any Hugging Face checkpoint. The same arguments
give identical bytes, and tokenization is lossless. The head size (32) suits vLLM's CPU kernels, and
`initializer_range` is large enough that different seeds generate different text.
"""

import argparse
import json
from collections.abc import Sequence
from math import inf
from pathlib import Path

import numpy as np

from executor.trainer.models.shape import shape_from
from libra.core.errors import UserError
from libra.system.text import decoded_text

_SPECIAL = ("<|endoftext|>", "<|im_start|>", "<|im_end|>")
_WORDS = ("<tool_call>", "</tool_call>", "<think>", "</think>")
_PAD_ID, _EOS_ID = 256, 258
_MADE_BY = "executor.testing.tiny_model"
MIN_VOCAB_SIZE = 256 + len(_SPECIAL) + len(_WORDS)

_FIXED: dict[str, object] = {
    "hidden_act": "silu",
    "rms_norm_eps": 1e-6,
    "rope_parameters": {"rope_type": "default", "rope_theta": 10000.0},
    "rope_theta": 10000.0,
    "attention_bias": False,
    "attention_dropout": 0.0,
    "use_sliding_window": False,
    "eos_token_id": _EOS_ID,
    "pad_token_id": _PAD_ID,
    "bos_token_id": None,
    "use_cache": True,
    "dtype": "float32",
    "torch_dtype": "float32",
}
_FIXED_MOE: dict[str, object] = {
    "norm_topk_prob": True,
    "decoder_sparse_step": 1,
    "mlp_only_layers": [],
    "output_router_logits": False,
    "router_aux_loss_coef": 0.0,
}

_CHAT_TEMPLATE = """{%- if tools %}<|im_start|>system
# Tools
<tools>{% for tool in tools %}
{{ tool | tojson }}{% endfor %}
</tools>
<|im_end|>
{% endif -%}
{%- for message in messages -%}
<|im_start|>{{ message.role }}
{{ message.content if message.content else '' }}
{%- for call in message.tool_calls or [] %}
<tool_call>
{"name": "{{ call.function.name }}", "arguments": {{ call.function.arguments | tojson }}}
</tool_call>{% endfor -%}
<|im_end|>
{% endfor -%}
{%- if add_generation_prompt %}<|im_start|>assistant
{% endif %}"""


def make_tiny_model(
    folder: str | Path,
    *,
    seed: int = 0,
    tied: bool = False,
    vocab_size: int = 512,
    hidden_size: int = 64,
    intermediate_size: int = 128,
    num_layers: int = 2,
    num_heads: int = 4,
    num_kv_heads: int = 2,
    head_dim: int = 32,
    num_experts: int = 0,
    experts_per_token: int = 2,
    max_length_tokens: int = 4096,
    initializer_range: float = 0.2,
    words: Sequence[str] = (),
) -> Path:
    """Write a tiny random Qwen3 checkpoint to `folder` and return its path.

    A checkpoint previously written by this function is overwritten.

    Args:
        tied: Tie the output layer to the embedding, as small Qwen3 models do.
        num_experts: If above 0, write a Qwen3-MoE.
        initializer_range: The standard deviation of the weights.
        words: Extra tokens, such as a whole tool call. The model then mostly samples these or ends its turn.

    Raises:
        UserError: If the vocabulary is too small for the tokenizer, `initializer_range` or `words` is
            invalid, or the folder has other contents.
    """
    if any(len(word) < 2 or word in (*_SPECIAL, *_WORDS) for word in words) or len(set(words)) < len(words):
        raise UserError(
            f"tiny model: words must be new, distinct and at least 2 characters long, got {words}"
        )
    if vocab_size < MIN_VOCAB_SIZE + len(words):
        raise UserError(
            f"tiny model: vocab_size {vocab_size} is too small; the tokenizer needs {MIN_VOCAB_SIZE + len(words)}"
        )
    if not 0 < initializer_range < inf:
        raise UserError(f"tiny model: initializer_range must be above 0, not {initializer_range:g}")
    out = Path(folder)
    _check_folder(out)
    out.mkdir(parents=True, exist_ok=True)
    config: dict[str, object] = {
        **_FIXED,
        "architectures": ["Qwen3MoeForCausalLM" if num_experts else "Qwen3ForCausalLM"],
        "model_type": "qwen3_moe" if num_experts else "qwen3",
        "vocab_size": vocab_size,
        "hidden_size": hidden_size,
        "intermediate_size": intermediate_size,
        "num_hidden_layers": num_layers,
        "num_attention_heads": num_heads,
        "num_key_value_heads": num_kv_heads,
        "head_dim": head_dim,
        "max_position_embeddings": max_length_tokens,
        "tie_word_embeddings": tied,
        "initializer_range": initializer_range,
    }
    if num_experts:
        config |= _FIXED_MOE | {
            "num_experts": num_experts,
            "num_experts_per_tok": experts_per_token,
            "moe_intermediate_size": intermediate_size // 2,
        }
    _write_json(out / "config.json", config)
    _write_json(out / "generation_config.json", {"eos_token_id": _EOS_ID, "pad_token_id": _PAD_ID})
    _write_tokenizer(out, max_length_tokens, words)
    _write_weights(out, config, seed, initializer_range, len(words))
    return out


def _check_folder(out: Path) -> None:
    if not out.exists() or (out.is_dir() and (not any(out.iterdir()) or _is_tiny_model(out))):
        return
    raise UserError(
        f"tiny model: {out} contains files that this command did not write; name a new folder, or remove it"
    )


def _is_tiny_model(out: Path) -> bool:
    """Return whether this module wrote the checkpoint, judging by the weight file's metadata.

    Other files cannot show this, because a trained model copies them from its initial model.
    """
    try:
        with (out / "model.safetensors").open("rb") as file:
            header = json.loads(file.read(int.from_bytes(file.read(8), "little")))
        return header["__metadata__"]["made_by"] == _MADE_BY
    except (OSError, ValueError, KeyError, TypeError, OverflowError, MemoryError):
        return False


def _write_json(path: Path, value: object) -> None:
    path.write_text(json.dumps(value, indent=2) + "\n")


def _write_tokenizer(out: Path, max_length_tokens: int, words: Sequence[str]) -> None:
    from tokenizers import (  # pyright: ignore[reportMissingImports]
        AddedToken,
        Tokenizer,
        decoders,
        models,
        pre_tokenizers,
    )

    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    tokenizer = Tokenizer(models.BPE(vocab={letter: i for i, letter in enumerate(alphabet)}, merges=[]))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens([AddedToken(token, special=True) for token in _SPECIAL])
    tokenizer.add_tokens([AddedToken(token, special=False, normalized=False) for token in (*_WORDS, *words)])
    tokenizer.save(str(out / "tokenizer.json"))
    settings = {
        "tokenizer_class": "PreTrainedTokenizerFast",
        "eos_token": "<|im_end|>",
        "pad_token": "<|endoftext|>",
        "model_max_length": max_length_tokens,
        "clean_up_tokenization_spaces": False,
    }
    _write_json(out / "tokenizer_config.json", settings)
    (out / "chat_template.jinja").write_text(_CHAT_TEMPLATE)


def _write_weights(out: Path, config: dict[str, object], seed: int, scale: float, num_words: int) -> None:
    from safetensors.numpy import save_file  # pyright: ignore[reportMissingImports]

    rng = np.random.default_rng(seed)
    tensors = {
        name: np.ones(shape, np.float32)
        if name.endswith("norm.weight")
        else (rng.standard_normal(shape, np.float32) * np.float32(scale))
        for name, shape in shape_from(config, out).weight_shapes()
    }
    if num_words:
        _bias_towards(tensors, [_EOS_ID, *range(MIN_VOCAB_SIZE, MIN_VOCAB_SIZE + num_words)], scale)
    save_file(tensors, out / "model.safetensors", metadata={"format": "pt", "made_by": _MADE_BY})


def _bias_towards(tensors: dict[str, np.ndarray], token_ids: list[int], scale: float) -> None:
    """Edit the weights so that the model mostly samples `token_ids`.

    Qwen3 has no output bias. To emulate one, the first hidden dimension is made a constant that only the
    output layer reads.
    """
    if "lm_head.weight" not in tensors:
        raise UserError("tiny model: words need an output layer of its own; leave out --tied")
    for name, tensor in tensors.items():
        if name.endswith(("o_proj.weight", "down_proj.weight", "layernorm.weight")):
            tensor[0] = 0
    tensors["model.embed_tokens.weight"][:, 0] = 10 * scale
    tensors["lm_head.weight"][token_ids] *= 0.1
    tensors["lm_head.weight"][token_ids, 0] = 4


def _main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m executor.testing.tiny_model", description="Write a tiny random Qwen3."
    )
    parser.add_argument("folder", help="output folder")
    parser.add_argument("--seed", type=int, default=0, help="random seed (default: 0)")
    parser.add_argument("--tied", action="store_true", help="tie the output layer to the embedding")
    parser.add_argument("--vocab-size", type=int, default=512, help="vocabulary size (default: 512)")
    parser.add_argument("--num-layers", type=int, default=2, help="layers (default: 2)")
    parser.add_argument("--num-heads", type=int, default=4, help="attention heads (default: 4)")
    parser.add_argument("--num-kv-heads", type=int, default=2, help="key and value heads (default: 2)")
    parser.add_argument("--intermediate-size", type=int, default=128, help="width of the MLP (default: 128)")
    parser.add_argument(
        "--num-experts", type=int, default=0, help="number of experts; above 0 writes a Qwen3-MoE"
    )
    parser.add_argument(
        "--experts-per-token", type=int, default=2, help="experts that a token takes (default: 2)"
    )
    parser.add_argument(
        "--initializer-range", type=float, default=0.2, help="standard deviation of the weights"
    )
    parser.add_argument(
        "--words",
        type=Path,
        metavar="FILE",
        help="add each line as one token; the model then says mostly these",
    )
    args = vars(parser.parse_args())
    try:
        lines = decoded_text(args["words"].read_bytes()).splitlines() if args["words"] else []
        args["words"] = list(filter(None, lines))
        print(make_tiny_model(args.pop("folder"), **args))
    except (UserError, OSError, UnicodeError) as error:
        parser.exit(2, f"{error}\n")


if __name__ == "__main__":
    _main()
