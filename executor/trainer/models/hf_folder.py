"""Atomic saving of weights as a Hugging Face model folder.

A folder gets its final name only when it is complete.
"""

import errno
import json
import shutil
from collections.abc import Iterator
from pathlib import Path

from safetensors import SafetensorError
from safetensors.torch import save_file
from torch import Tensor

from executor.tasks.prompts.serving import write_own_stop_tokens
from executor.trainer.buckets import buckets
from executor.trainer.models.shape import small_files
from libra.job.loading.adapter import ADAPTER_CONFIG
from libra.system import atomic

_FILE_BYTES = 3 * 10**9
_TRAINING_LOG_SUFFIXES = ("trainer_state.json", "_results.json")
"""Filename suffixes of a source model's training logs and scores, which do not describe new weights."""


def write_hf(weights: dict[str, Tensor], model_path: str | Path, folder: str | Path) -> None:
    """Save the weights with the config and tokenizer of `model_path` to `folder`, replacing it if present."""
    stream_hf(weights, iter(weights.values()), model_path, folder)
    write_own_stop_tokens(Path(folder))


def stream_hf(
    described: dict[str, Tensor],
    tensors: Iterator[Tensor],
    model_path: str | Path,
    folder: str | Path,
    dtype: str = "",
) -> None:
    """Save a Hugging Face model folder, keeping only one shard in host memory at a time.

    Args:
        described: The names, shapes and dtypes of `tensors`.
        dtype: The dtype for config.json, by default the first tensor's.
    """
    final, source = Path(folder), Path(model_path)
    partial = atomic.begin_folder(final)
    files = list(buckets(described, lambda name: described[name].nbytes, _FILE_BYTES))
    weight_map: dict[str, str] = {}
    for number, names in enumerate(files, 1):
        file = (
            f"model-{number:05d}-of-{len(files):05d}.safetensors" if len(files) > 1 else "model.safetensors"
        )
        weight_map |= dict.fromkeys(names, file)
        try:
            save_file(
                {name: next(tensors).to("cpu", copy=True) for name in names}, partial / file, {"format": "pt"}
            )
        except SafetensorError as error:  # Safetensors reports a full disk this way.
            raise OSError(errno.EIO, str(error), str(final)) from error
    if len(files) > 1:
        index = {
            "metadata": {"total_size": sum(t.nbytes for t in described.values())},
            "weight_map": weight_map,
        }
        (partial / "model.safetensors.index.json").write_text(json.dumps(index, indent=2), encoding="utf-8")
    copy_small_files(source, partial)
    # transformers 5 casts to the config's dtype, which would round float32 updates of a bfloat16 model away.
    dtype = dtype or str(next(iter(described.values())).dtype).removeprefix("torch.")
    config = json.loads((source / "config.json").read_bytes()) | {"dtype": dtype, "torch_dtype": dtype}
    if config.get("text_config"):
        config["text_config"] |= {"dtype": dtype, "torch_dtype": dtype}
    (partial / "config.json").write_text(json.dumps(config, indent=2) + "\n", encoding="utf-8")
    # Safetensors ignores the umask and gives access only to the owner.
    for shard in partial.glob("*.safetensors"):
        shutil.copymode(partial / "config.json", shard)
    atomic.commit_folder(final, overwrite=True)


def copy_small_files(source: Path, target: Path, prefixes: tuple[str, ...] = ("",)) -> None:
    """Copy a model's config, tokenizer and chat template files, optionally filtered by path prefix."""
    for name in small_files(source):
        if name.startswith(prefixes) and not name.endswith(
            (".index.json", ADAPTER_CONFIG, *_TRAINING_LOG_SUFFIXES)
        ):
            copy = target / name
            copy.parent.mkdir(exist_ok=True)
            shutil.copyfile(source / name, copy)
