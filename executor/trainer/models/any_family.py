"""Sizes, log-prob test sequences and weight digests for a model of any family, without loading it.

This module does not import torch.
"""

import hashlib
import json
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Final

import numpy as np

from executor.trainer.batch import Sample
from libra.core.errors import UserError
from libra.cost import families
from libra.cost.hardware import Model
from libra.cost.model_config import QUANTIZATION_KEYS, QUANTIZED, ModelConfig, UnsupportedModel

_SAMPLED_BYTES: Final = 4096
MAX_PROBE_ERROR: Final = {"float32": 1e-3, "bfloat16": 0.25}
"""The largest log-prob difference between two implementations of a model that counts as rounding error, by dtype.

Against engines, the float32 limit applies to each token. The bfloat16 limit applies to the mean, because single
tokens of a pretrained model can differ by 1 or more.
"""
PROBE_TOKENS: Final = 96
"""The number of tokens compared at the end of a test sequence. A long test sequence also extends this far
past an attention window.
"""
_LONGEST_WINDOW: Final = 1024
"""The longest attention window, in tokens, that a test sequence must exceed.

The cap limits memory, since an engine stores all of the sequence's logits, and eager attention all of its
scores.
"""
_CPU_PARAM_TOKENS: Final = 4 * 10**9
"""The cap on test sequence length times parameter count on CPU, about half a second of compute."""
_WINDOW_KEY_PATTERN: Final = re.compile(r"window(_size)?$|chunk_size$|original_max_position|index_topk")


def read_any_model(config: ModelConfig) -> tuple[Model, int]:
    """Return the text model's sizes for the cost model, and its maximum context length.

    The sizes are approximate for an unknown model family. Raises `UserError` for an unsupported model.
    """
    text, name = families.text_part(config), Path(config.source).parent.name
    for key in QUANTIZATION_KEYS:
        if text.fields.get(key) is not None:
            config.refuse(key, QUANTIZED)
    named = config.fields.get("architectures")
    if not (isinstance(named, list) and named):
        config.refuse("architectures", "is missing; use a complete config.json")
    if not str(named[0]).endswith(("ForCausalLM", "ForConditionalGeneration", "LMHeadModel")):
        config.refuse("architectures", f"{named[0]} is not supported; use a model that generates text")
    try:
        fields = families.model_fields(config, name)
    except UnsupportedModel:
        try:
            fields = families.model_fields(config, name, is_approximate=True)
        except UserError as unknown:
            raise UserError(
                (unknown.statement, ", so Libra cannot size this unlisted family"), fix="use another model"
            ) from None
    return Model(**fields), config.longest_context() or 2**31


def probe_tokens(folder: str | Path, longest: int, model: Model, *, on_gpus: bool) -> int:
    """Return the length of the random test sequence used to check that a model's log-probs are correct.

    Attention changes beyond a model's sliding window, chunk size or original context length. The sequence
    exceeds each such limit that training can exceed, up to a size cap.

    Args:
        longest: The maximum sequence length in training.
    """
    reach = (
        _LONGEST_WINDOW if on_gpus else min(_LONGEST_WINDOW, max(32, _CPU_PARAM_TOKENS // model.num_params))
    )
    limits = _limits(families.text_part(ModelConfig.read(Path(folder))).fields)
    passed = max((each for each in limits if each < longest and each <= reach), default=0)
    return min(longest, passed + min(reach, PROBE_TOKENS))


def short_tokens(length: int) -> int:
    """Return the length of the shorter of two log-prob test sequences, given the `length` of the longer."""
    return max(2, min(length, PROBE_TOKENS) // 2)


def _limits(fields: Any) -> Iterator[int]:
    for key, value in fields.items():
        if isinstance(value, dict):
            yield from _limits(value)
        elif type(value) is int and value > 0 and _WINDOW_KEY_PATTERN.search(key):
            yield value


def random_sample(rng: np.random.Generator, vocab_size: int, length: int) -> Sample:
    """Return a sample of random tokens for comparing log-probs."""
    tokens = rng.integers(0, vocab_size, length).astype(np.int32)
    return Sample(-1, -1, tokens, np.arange(length) > 0, np.zeros(length, np.float32), 0.0)


def weights_digest(folder: Path, files: str = "model*.safetensors") -> str:
    """Hash the name and middle 4 KiB of each tensor in a folder, independently of sharding."""
    return digest_of_tensors(folder.glob(files))


def digest_of_tensors(files: Iterable[Path]) -> str:
    """Hash the name and middle 4 KiB of each tensor in these safetensors files."""
    samples: dict[str, bytes] = {}
    for path in files:
        with path.open("rb") as file:
            length = int.from_bytes(file.read(8), "little")
            for name, entry in json.loads(file.read(length)).items():
                if name != "__metadata__":
                    start, end = entry["data_offsets"]
                    file.seek(8 + length + max(start, (start + end - _SAMPLED_BYTES) // 2))
                    samples[name] = hashlib.sha256(file.read(min(_SAMPLED_BYTES, end - start))).digest()
    return hashlib.sha256(b"".join(name.encode() + samples[name] for name in sorted(samples))).hexdigest()
