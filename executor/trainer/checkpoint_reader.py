"""Reads a PyTorch distributed checkpoint without running any code that the checkpoint contains."""

import pickle
from pathlib import Path, PurePosixPath
from typing import Any, Final

import torch
from torch.distributed.checkpoint.filesystem import FileSystemReader
from torch.distributed.checkpoint.metadata import Metadata
from torch.distributed.checkpoint.planner import LoadItemType, LoadPlan, LoadPlanner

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
        """Load tensors. PyTorch restricts their pickles, but not those of other entries."""
        if any(item.type != LoadItemType.TENSOR for item in plan.items):
            raise pickle.UnpicklingError("an entry is not a tensor")
        return super().read_data(plan, planner)


class _KnownClasses(pickle.Unpickler):
    def find_class(self, module_name: str, global_name: str) -> Any:
        if module_name.partition(".")[0] == "pathlib" and global_name == "PosixPath":
            return PurePosixPath
        if global_name not in _KNOWN.get(module_name, ()):
            raise pickle.UnpicklingError(f"it refers to {module_name}.{global_name}")
        return super().find_class(module_name, global_name)
