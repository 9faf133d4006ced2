"""Reading, validation and fingerprinting of a Hugging Face model's folder. Does not import torch.

Models that cannot be trained exactly are rejected. RoPE scaling (Llama 3 and YaRN) is computed here and
applied to Megatron's plain rotary embedding, because Megatron hard-codes most Llama 3 parameters and its YaRN
interface differs between releases.
"""

import json
import math
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Literal

import numpy as np
from numpy.typing import NDArray

from executor.trainer.models.any_family import digest_of_tensors, read_any_model
from libra.config.model_files import read_header
from libra.core.errors import ANOTHER_OUT, Key, UserError
from libra.cost.hardware import Model
from libra.cost.model_config import QUANTIZED, ModelConfig
from libra.job.loading.adapter import ADAPTER_CONFIG

_ORIGINAL_LENGTH_KEY: Final = "original_max_position_embeddings"
_COMMON: Final = ("rope_type", "type", "rope_theta", "partial_rotary_factor")
_KEYS: Final = {
    "default": (),
    "llama3": ("factor", _ORIGINAL_LENGTH_KEY, "low_freq_factor", "high_freq_factor"),
    "yarn": ("factor", _ORIGINAL_LENGTH_KEY, "beta_slow", "beta_fast"),
}


@dataclass(frozen=True, slots=True)
class RopeScaling:
    """The parameters of Llama 3 or YaRN RoPE scaling.

    Frequencies with fewer than `slow_turns` rotations over the original context are divided by `factor`.
    Those with more than `fast_turns` are unchanged, and the rest are interpolated.
    """

    kind: Literal["llama3", "yarn"]
    factor: float
    original_length_tokens: int
    slow_turns: float
    fast_turns: float

    @property
    def score_factor(self) -> float:
        """The multiplier for attention scores, squared because YaRN scales both queries and keys."""
        return (1 + 0.1 * math.log(self.factor)) ** 2 if self.kind == "yarn" else 1.0

    def frequency_factors(self, theta: float, head_dim: int) -> NDArray[np.float64]:
        """Return the multiplier for each of the `head_dim / 2` unscaled RoPE frequencies."""
        pairs = np.arange(head_dim // 2)
        most_turns, decay = self.original_length_tokens / math.tau, 2 * math.log(theta) / head_dim
        if self.kind == "llama3":  # Llama 3 interpolates linearly in rotations, YaRN in the pair index.
            turns = most_turns * np.exp(-decay * pairs)
            return np.interp(turns, [self.slow_turns, self.fast_turns], [1 / self.factor, 1.0])
        first = max(math.floor(math.log(most_turns / self.fast_turns) / decay), 0)
        last = min(math.ceil(math.log(most_turns / self.slow_turns) / decay), head_dim - 1)
        return np.interp(pairs, [first, max(last, first + 1)], [1.0, 1 / self.factor])


def _read_rope(config: ModelConfig) -> tuple[float, RopeScaling | None]:
    """Read the RoPE base and scaling from a config in the format of transformers 4 or 5.

    Raises `UserError` for unsupported scaling.
    """
    rope = config.section("rope_scaling" if config.fields.get("rope_scaling") else "rope_parameters")
    kind = str(rope.fields.get("rope_type", rope.fields.get("type", "default")))
    if kind not in _KEYS:
        rope.refuse("rope_type", f"{kind} is not supported; supported: {', '.join(_KEYS)}")
    for part in (config, rope):
        part.require("partial_rotary_factor", 1.0, None)
    for key, value in rope.fields.items():
        if value is not None and key not in (*_COMMON, *_KEYS[kind]):
            rope.refuse(key, f"is not supported with rope type {kind}; use a model without it")
    theta = rope.number("rope_theta", config.number("rope_theta", 10_000.0))
    if theta != config.section("rope_parameters").number("rope_theta", theta):
        config.refuse("rope_scaling", "hides the rope_theta of rope_parameters; move its keys there")
    if kind == "default":
        return theta, None
    factor = rope.number("factor")
    if factor < 1:
        rope.refuse("factor", f"must be at least 1, not {factor:g}")
    slow_key, fast_key = _KEYS[kind][2:]
    is_yarn = kind == "yarn"
    slow, fast = rope.number(slow_key, 1 if is_yarn else None), rope.number(fast_key, 32 if is_yarn else None)
    if fast <= slow:
        rope.refuse(fast_key, f"must be above {slow_key} {slow:g}, not {fast:g}")
    return theta, RopeScaling(
        "yarn" if is_yarn else "llama3", factor, rope.size(_ORIGINAL_LENGTH_KEY), slow, fast
    )


_SMALL_FILE_SUFFIXES: Final = (".json", ".jinja", ".txt", ".model")
"""The suffixes of a model's config, tokenizer and chat template files."""
_TEMPLATES_FOLDER: Final = "additional_chat_templates"
TOKENIZER_PREFIXES: Final = (
    *("tokenizer", "special_tokens_map", "added_tokens", "vocab", "merges"),
    *("chat_template", _TEMPLATES_FOLDER),
)
"""The filename prefixes of tokenizer files and chat templates."""
_SINGLE, _INDEX = "model.safetensors", "model.safetensors.index.json"
_EMBEDDING, _OUTPUT = "model.embed_tokens.weight", "lm_head.weight"
_FLOATS: Final = ("F64", "F32", "F16", "BF16")


@dataclass(frozen=True, slots=True)
class ModelShape:
    """The architecture sizes of a decoder model.

    Attributes:
        ffn_size: The MLP width, per expert in an MoE model.
        num_experts: 0 for a dense model.
        layered: The architecture as the cost model describes it, set only for the FSDP backend. If set, the
            fields that only Megatron reads, such as `rope_theta`, are placeholders.
    """

    num_layers: int
    hidden_size: int
    num_heads: int
    num_kv_heads: int
    head_dim: int
    ffn_size: int
    vocab_size: int
    tied_embeddings: bool
    num_experts: int
    experts_per_token: int
    normalize_expert_weights: bool
    rope_theta: float
    norm_epsilon: float
    max_length_tokens: int
    qkv_bias: bool = False
    qk_norm: bool = True
    rope_scaling: RopeScaling | None = None
    layered: Model | None = None

    @property
    def modelled(self) -> Model:
        """This architecture as a `Model` for the cost model."""
        return self.layered or Model(
            name="the model",
            num_layers=self.num_layers,
            hidden=self.hidden_size,
            num_heads=self.num_heads,
            num_kv_heads=self.num_kv_heads,
            head_dim=self.head_dim,
            ffn=self.ffn_size,
            num_experts=self.num_experts,
            experts_per_token=self.experts_per_token,
            vocabulary=self.vocab_size,
            tied_embeddings=self.tied_embeddings,
            qkv_bias=self.qkv_bias,
            qk_norm=self.qk_norm,
            source="config.json",
        )

    @property
    def num_params(self) -> int:
        """The total parameter count, with tied embeddings counted once."""
        return self.modelled.num_params

    def weight_shapes(self) -> Iterator[tuple[str, tuple[int, ...]]]:
        """Yield the Hugging Face name and shape of every weight.

        `executor.testing.tiny_model` initializes weights in this order.
        """
        hidden = self.hidden_size
        q_rows = self.num_heads * self.head_dim
        kv_rows = self.num_kv_heads * self.head_dim
        yield _EMBEDDING, (self.vocab_size, hidden)
        for i in range(self.num_layers):
            layer = f"model.layers.{i}"
            yield f"{layer}.input_layernorm.weight", (hidden,)
            for letter, rows in (("q", q_rows), ("k", kv_rows), ("v", kv_rows)):
                yield f"{layer}.self_attn.{letter}_proj.weight", (rows, hidden)
                if self.qkv_bias:
                    yield f"{layer}.self_attn.{letter}_proj.bias", (rows,)
            yield f"{layer}.self_attn.o_proj.weight", (hidden, q_rows)
            if self.qk_norm:
                yield f"{layer}.self_attn.q_norm.weight", (self.head_dim,)
                yield f"{layer}.self_attn.k_norm.weight", (self.head_dim,)
            yield f"{layer}.post_attention_layernorm.weight", (hidden,)
            if self.num_experts:
                yield f"{layer}.mlp.gate.weight", (self.num_experts, hidden)
            for ffn in [f"{layer}.mlp.experts.{e}" for e in range(self.num_experts)] or [f"{layer}.mlp"]:
                yield f"{ffn}.gate_proj.weight", (self.ffn_size, hidden)
                yield f"{ffn}.up_proj.weight", (self.ffn_size, hidden)
                yield f"{ffn}.down_proj.weight", (hidden, self.ffn_size)
        yield "model.norm.weight", (hidden,)
        if not self.tied_embeddings:
            yield _OUTPUT, (self.vocab_size, hidden)


def read_shape(folder: str | Path, *, fsdp: bool = False) -> ModelShape:
    """Read and validate the architecture of the model in `folder`.

    Args:
        fsdp: Accept any model family, and let transformers check the weights against config.json.

    Raises:
        UserError: If the model is missing, unsupported or inconsistent.
    """
    path = Path(folder)
    if not path.is_dir():
        raise UserError(
            f"model {path}: no such folder; name a folder with config.json, weights and tokenizer "
            "(`python -m executor.testing.tiny_model FOLDER` makes a small one), or a hub id as OWNER/MODEL"
        )
    shape = shape_from(ModelConfig.read(path).fields, path, fsdp=fsdp)
    if fsdp:
        checked_headers(path)
    else:
        _check_weights(path, shape)
    check_vocabulary(path, shape)
    return shape


def refuse_adapter(folder: str | Path) -> None:
    """Raise `UserError` if the model folder contains a PEFT adapter, since only some loaders would apply it."""
    if (Path(folder) / ADAPTER_CONFIG).exists():
        raise UserError(
            f"model {folder}: has a peft adapter",
            fix=(
                "to train it further, download or copy it into a folder, and name that as the model or in ",
                Key("trainer.lora.adapter_path"),
            ),
        )


def float32_weights(folder: str | Path) -> set[str]:
    """Return the names of the float32 weights in a model that also has 16-bit weights."""
    headers = checked_headers(Path(folder)).values()
    dtypes = {name: dtype for header in headers for name, (dtype, _) in header.items()}
    is_mixed = not {"F16", "BF16"}.isdisjoint(dtypes.values())
    return {name for name, dtype in dtypes.items() if is_mixed and dtype == "F32"}


def shape_from(config: dict[str, Any], path: Path, *, fsdp: bool = False) -> ModelShape:
    """Build a `ModelShape` from a parsed config.json, or raise a `UserError` that mentions the folder `path`."""
    reader = ModelConfig(config, path / "config.json")
    if fsdp:
        return layered_shape(*read_any_model(reader))
    model = Model(**reader.model_fields())
    theta, scaling = _read_rope(reader)
    longest = reader.size("max_position_embeddings")
    return shape_with(
        model,
        normalize_expert_weights=reader.flag("norm_topk_prob"),
        rope_theta=theta,
        norm_epsilon=reader.number("rms_norm_eps"),
        max_length_tokens=longest,
        rope_scaling=scaling,
    )


def layered_shape(model: Model, max_length_tokens: int) -> ModelShape:
    """Convert the cost model's `Model` to a `ModelShape` for the FSDP backend.

    That backend lets transformers build the model, so the fields that only Megatron reads get placeholders.
    """
    placeholders = {"normalize_expert_weights": False, "rope_theta": 0.0, "norm_epsilon": 0.0}
    return shape_with(model, max_length_tokens=max_length_tokens, layered=model, **placeholders)


def shape_with(model: Model, **unpriced: Any) -> ModelShape:
    """Convert the cost model's `Model` to the trainer's `ModelShape`.

    Args:
        unpriced: The remaining `ModelShape` fields, which do not affect cost.
    """
    return ModelShape(
        num_layers=model.num_layers,
        hidden_size=model.hidden,
        num_heads=model.num_heads,
        num_kv_heads=model.num_kv_heads,
        head_dim=model.head_dim,
        ffn_size=model.ffn,
        vocab_size=model.vocabulary,
        tied_embeddings=model.tied_embeddings,
        num_experts=model.num_experts,
        experts_per_token=model.experts_per_token,
        qkv_bias=model.qkv_bias,
        qk_norm=model.qk_norm,
        **unpriced,
    )


def weight_files(folder: str | Path) -> dict[str, Path]:
    """Map each weight name in `folder` to its safetensors file. Raises `UserError` if there are no such files."""
    path = Path(folder)
    if (path / _INDEX).exists():
        return {name: path / file for name, file in _weight_map(path / _INDEX).items()}
    if not (path / _SINGLE).exists():
        raise UserError(f"model {path}: no {_SINGLE} in it, nor {_INDEX}; save the model in that format")
    return dict.fromkeys(read_header(path / _SINGLE), path / _SINGLE)


def is_small_file(name: str) -> bool:
    """Return whether a path inside a model is one of its config, tokenizer or chat template files."""
    return "/" not in name.removeprefix(f"{_TEMPLATES_FOLDER}/") and name.endswith(_SMALL_FILE_SUFFIXES)


def small_files(folder: Path) -> list[str]:
    """Return the sorted relative paths of a model's config, tokenizer and chat template files."""
    paths = filter(Path.is_file, (*folder.glob("*"), *folder.glob(f"{_TEMPLATES_FOLDER}/*")))
    return [name for path in sorted(paths) if is_small_file(name := path.relative_to(folder).as_posix())]


def shard_names(folder: Path) -> list[str]:
    """Return the names of the model's expected weight files, whether or not they exist."""
    return sorted(set(_weight_map(folder / _INDEX).values())) if (folder / _INDEX).exists() else [_SINGLE]


def _weight_map(index: Path) -> dict[str, str]:
    files = _read_json(index).get("weight_map")
    if not isinstance(files, dict) or not all(isinstance(file, str) for file in files.values()):
        raise UserError(f"{index}: has no weight_map of file names; copy it again")
    return files


def checked_headers(path: Path) -> dict[Path, dict[str, tuple[str, tuple[int, ...]]]]:
    """Return each weight file's header. Raises `UserError` if any file is incomplete or quantized."""
    files = weight_files(path)
    headers = {file: read_header(file) for file in sorted(set(files.values()))}
    for name, file in files.items():
        if name not in headers[file]:
            raise UserError(f"{file}: lacks {name}, which {_INDEX} places there; copy the model again")
        if (dtype := headers[file][name][0]) not in _FLOATS:
            raise UserError(f"{file}: {name} is {dtype}: {QUANTIZED}")
    return headers


def _check_weights(path: Path, shape: ModelShape) -> None:
    """Check that every shard is complete and contains only unquantized weights that match `shape`."""
    files = weight_files(path)
    if _EMBEDDING not in files:
        raise UserError(f"model {path}: its weights lack {_EMBEDDING}; use a complete model")
    headers = checked_headers(path)
    wanted = dict(shape.weight_shapes())
    wanted[_OUTPUT] = wanted[_EMBEDDING]  # Some models with tied embeddings store this copy.
    fix = "use config and weights of one model"
    if (rows := headers[files[_EMBEDDING]][_EMBEDDING][1][0]) != shape.vocab_size:
        raise UserError(
            f"model {path}: config.json says vocab_size {shape.vocab_size}, its embedding has {rows} rows; {fix}"
        )
    for name, file in files.items():
        # Old Llama files store this, but every loader recomputes it.
        if name.endswith("rotary_emb.inv_freq"):
            continue
        if name not in wanted:
            raise UserError(
                f"{file}: config.json describes no weight {name}; save the model with save_pretrained's defaults"
            )
        if (found := headers[file][name][1]) != wanted[name]:
            raise UserError(
                f"{file}: {name} has shape {found}, and config.json implies {wanted[name]}; {fix}"
            )


def check_vocabulary(path: Path, shape: ModelShape) -> None:
    """Raise `UserError` if the tokenizer has ids outside the vocabulary size in config.json."""
    tokenizer = path / "tokenizer.json"
    if not tokenizer.exists():
        return
    content = _read_json(tokenizer)
    vocabulary = content.get("model", {}).get("vocab", {})
    ids = list(vocabulary.values()) if isinstance(vocabulary, dict) else []
    ids += [token["id"] for token in content.get("added_tokens", ())]
    if ids and max(ids) >= shape.vocab_size:
        raise UserError(
            f"model {path}: tokenizer.json has token {max(ids)}, config.json a vocabulary of "
            f"{shape.vocab_size}; use the tokenizer of this model"
        )


def _read_json(path: Path) -> dict[str, Any]:
    try:
        content = json.loads(path.read_bytes())
    except FileNotFoundError:
        raise UserError(f"{path}: no such file; use a complete model") from None
    except (OSError, ValueError) as error:
        raise UserError(f"{path}: cannot be read ({error}); use a complete model") from error
    if not isinstance(content, dict):
        raise UserError(f"{path}: must be a mapping; use a complete model")
    return content


def base_digest(model: Path) -> str:
    """Return a hash of a model folder's weights, or "" if some are not downloaded yet."""
    files = [model / name for name in shard_names(model)]
    return digest_of_tensors(files) if all(map(Path.exists, files)) else ""


def check_base(checkpoint: Path, stored: str | None, found: str, model: str | Path) -> None:
    """Raise `UserError` if the checkpoint was trained from different base weights than `model`.

    The check is skipped if either digest is unknown.
    """
    if stored and found and stored != found:
        raise UserError(
            f"{checkpoint}: was trained from other weights than {model} holds",
            fix=("restore that model, or ", ANOTHER_OUT),
        )
