"""Reads a PyTorch distributed checkpoint without running any code that the checkpoint contains.

A Megatron checkpoint's weights are loaded under Hugging Face names, in one CPU process. The optimizer state is not
read. Whatever the parallel layout, each weight is stored as one global tensor, with layers and then experts as
leading dimensions, so PyTorch's own reader suffices.
"""

import pickle
import re
import warnings
from collections.abc import Iterator
from enum import EnumType
from io import BytesIO
from pathlib import Path, PurePosixPath
from typing import Any, Final

import torch
from torch import Tensor
from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.checkpoint.filesystem import FileSystemReader
from torch.distributed.checkpoint.metadata import Metadata, MetadataIndex, TensorStorageMetadata
from torch.distributed.checkpoint.planner import LoadItemType, LoadPlan, LoadPlanner
from torch.distributed.checkpoint.state_dict_loader import load

from executor.trainer.models import mapping
from executor.trainer.models.shape import ModelShape
from libra.core.errors import UserError

_PACKAGE: Final = "torch.distributed.checkpoint"
_KNOWN: Final = {
    "torch": {"Size", *(name for name, value in vars(torch).items() if isinstance(value, torch.dtype))},
    "torch.serialization": {"_get_layout"},
    f"{_PACKAGE}.filesystem": {"_StorageInfo"},
    f"{_PACKAGE}.metadata": {
        *("Metadata", "MetadataIndex", "StorageMeta", "TensorProperties", "_MEM_FORMAT_ENCODING"),
        *("BytesStorageMetadata", "ChunkStorageMetadata", "TensorStorageMetadata"),
    },
    # Megatron's writer, which saved formats 1 and 2, adds its plans.
    f"{_PACKAGE}.planner": {
        *("SavePlan", "WriteItem", "WriteItemType", "TensorWriteData", "BytesIOWriteData"),
    },
}
"""The names that a checkpoint's `.metadata` may refer to, by module."""

_WEIGHT: Final = re.compile(r"(embedding|decoder|output_layer)\.[\w.]*(weight|bias)")
_LAYERS: Final = re.compile(r"decoder\.layers\.(?:(\d+)\.)?(.+)")
_EXPERTS: Final = "mlp.experts.experts."
_NORMS: Final = {
    "self_attention.linear_qkv.layer_norm_weight": "input_layernorm.weight",
    "mlp.linear_fc1.layer_norm_weight": "pre_mlp_layernorm.weight",
}
"""Norm weights, mapped from their checkpoint names (those of TransformerEngine's fused layers) to the model's."""
DAMAGE: Final = (OSError, EOFError, pickle.UnpicklingError, CheckpointException)
"""The exceptions that reading a corrupt checkpoint can raise."""


class CheckpointReader(FileSystemReader):
    """A reader that loads only tensors, and raises `pickle.UnpicklingError` for any other content."""

    def read_metadata(self, *_: Any, **__: Any) -> Metadata:
        """Read `.metadata`, which PyTorch's own reader unpickles without restriction."""
        with Path(self.path, ".metadata").open("rb") as file:
            try:
                metadata = _KnownClasses(file).load()
            except Exception as error:  # A damaged pickle can raise almost anything.
                raise pickle.UnpicklingError(str(error)) from error
        if not isinstance(metadata, Metadata):
            raise pickle.UnpicklingError("it holds no checkpoint metadata")
        return metadata

    def read_data(self, plan: LoadPlan, planner: LoadPlanner) -> Any:
        """Load the planned tensors, rejecting other items, which PyTorch would unpickle without restriction."""
        if any(item.type != LoadItemType.TENSOR for item in plan.items):
            raise pickle.UnpicklingError("an entry is not a tensor")
        return super().read_data(plan, planner)

    def read_common_state(self) -> Any:
        """Load what Megatron's own writer stored besides tensors, in checkpoint formats 1 and 2.

        Megatron-Core 0.16 wrote that to `common.pt`, and 0.19 to an entry among the tensors.
        """
        stored: Any = self.read_metadata().storage_data
        if (entry := stored.get(MetadataIndex("common_state/shard_0_1"))) is None:
            return torch.load(Path(self.path, "common.pt"), map_location="cpu", weights_only=True)
        with Path(self.path, entry.relative_path).open("rb") as file:
            file.seek(entry.offset)
            return torch.load(BytesIO(file.read(entry.length)), map_location="cpu", weights_only=True)[0]


class _KnownClasses(pickle.Unpickler):
    def find_class(self, module_name: str, global_name: str) -> Any:
        if module_name.partition(".")[0] == "pathlib" and global_name == "PosixPath":
            return PurePosixPath
        if (module_name, global_name) == ("builtins", "getattr"):
            return _enum_member
        if global_name not in _KNOWN.get(module_name, ()):
            raise pickle.UnpicklingError(f"it refers to {module_name}.{global_name}")
        return super().find_class(module_name, global_name)


def _enum_member(enum: Any, name: Any) -> Any:
    """Stand in for `getattr`, through which Python 3.11.2 pickles an enum's member, and reach nothing else."""
    if not isinstance(enum, EnumType):
        raise pickle.UnpicklingError("it refers to an attribute that is no member of an enum")
    return enum[name]


def damaged(folder: Path) -> UserError:
    """Build the `UserError` for a checkpoint with a missing or corrupt file."""
    return UserError(
        f"{folder}: a file of this checkpoint is missing or damaged; copy it again, or use an older one"
    )


def stored_name(name: str, in_layer: bool, is_copy: bool) -> str:
    """Return the name under which a parameter is stored in a Megatron checkpoint.

    Args:
        in_layer: Whether the parameter is in a decoder layer. `name` is then relative to that layer.
        is_copy: Whether the parameter is the output layer's copy of a tied embedding.
    """
    if not in_layer:
        return mapping.EMBEDDING if is_copy else name
    if name.startswith("mlp.experts."):
        return f"decoder.layers.{_EXPERTS}{name.removeprefix('mlp.experts.')}.weight"
    return "decoder.layers." + next((stored for stored, own in _NORMS.items() if own == name), name)


def read_weights(folder: Path, shape: ModelShape) -> dict[str, Tensor]:
    """Load all of a checkpoint's weights under Hugging Face names, in their training dtype.

    Raises:
        UserError: If the checkpoint is corrupt or does not match `shape`.
    """
    stored = _read_tensors(folder)
    weights: dict[str, Tensor] = {}
    mismatch = (
        f"{folder}: its weights do not fit the model's config.json; give the run's own model with --model"
    )
    try:
        while stored:  # Free each tensor once it is converted.
            for name, tensor in _unstack(*stored.popitem()):
                parts = mapping.to_hf(mapping.rule_of(name, shape), [tensor], shape)
                weights |= {key: part.clone() for key, part in parts.items()}
    except (KeyError, RuntimeError) as error:
        raise UserError(mismatch) from error
    wanted = dict(shape.weight_shapes())
    if {name: tuple(tensor.shape) for name, tensor in weights.items()} != wanted:
        raise UserError(mismatch)
    return {name: weights[name] for name in wanted}


def _read_tensors(folder: Path) -> dict[str, Tensor]:
    reader = CheckpointReader(folder)
    try:
        entries: dict[str, Any] = reader.read_metadata().state_dict_metadata
        tensors = {
            key: torch.empty(entry.size, dtype=entry.properties.dtype)
            for key, entry in entries.items()
            if _WEIGHT.fullmatch(key) and isinstance(entry, TensorStorageMetadata)
        }
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", message=".*single process")
            load(tensors, storage_reader=reader)
    except DAMAGE as error:
        raise damaged(folder) from error
    return tensors


def _unstack(key: str, tensor: Tensor) -> Iterator[tuple[str, Tensor]]:
    """Split a stacked checkpoint tensor into per-layer and per-expert weights, named as in the model."""
    match = _LAYERS.fullmatch(key)
    if match is None:
        yield key, tensor
        return
    name = _NORMS.get(match[2], match[2])
    for layer, weight in [(int(match[1]), tensor)] if match[1] else enumerate(tensor):
        if name.startswith(_EXPERTS):
            for expert, part in enumerate(weight):
                yield (
                    f"decoder.layers.{layer}.mlp.experts.local_experts.{expert}.{name.removeprefix(_EXPERTS)}",
                    part,
                )
        else:
            yield f"decoder.layers.{layer}.{name}", weight
