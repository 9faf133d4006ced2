"""Saving and loading of sharded tensors as a PyTorch distributed checkpoint, for Megatron and FSDP."""

import warnings
from collections import deque
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.checkpoint import state_dict_loader, state_dict_saver
from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.checkpoint.default_planner import DefaultLoadPlanner, DefaultSavePlanner
from torch.distributed.checkpoint.filesystem import FileSystemWriter
from torch.distributed.checkpoint.metadata import ChunkStorageMetadata, MetadataIndex, TensorProperties
from torch.distributed.checkpoint.planner import LoadPlan, SavePlan, TensorWriteData, WriteItem, WriteItemType
from torch.distributed.checkpoint.planner_helpers import create_read_items_for_chunk_list

from executor.trainer.checkpoint_metadata import MODEL_FILES
from executor.trainer.checkpoint_reader import CheckpointReader
from executor.trainer.common.exchange import broadcast_bytes
from executor.trainer.models.hf_folder import copy_small_files
from libra.core.errors import UserError
from libra.system import atomic


class Block(NamedTuple):
    """A shard, `tensor`, located at `offsets` in the checkpoint tensor `key` of global shape `size`."""

    key: str
    size: torch.Size
    offsets: torch.Size
    tensor: Tensor

    @property
    def chunk(self) -> ChunkStorageMetadata:
        return ChunkStorageMetadata(self.offsets, self.tensor.shape)


def writer(
    blocks: list[Block], final: Path, model_path: str, describe: Callable[[Path], None]
) -> Callable[[Any], None]:
    """Return a function that takes a gloo group and saves all ranks' shards to the directory `final`.

    Args:
        blocks: This rank's tensor shards.
        describe: A callback that adds `trainer.json` to the checkpoint.
    """

    def finish() -> None:
        partial = atomic.partial_path(final)
        describe(partial)
        if model_path and Path(model_path).is_dir():  # A moved model directory must not fail the checkpoint.
            copy_small_files(Path(model_path), partial / MODEL_FILES)
        atomic.commit_folder(final, overwrite=True)

    def write(group: Any) -> None:
        on_rank_0(lambda: atomic.begin_folder(final), group, f"{final}: the checkpoint")
        files = FileSystemWriter(atomic.partial_path(final), per_thread_copy_ahead=0)
        try:
            state_dict_saver.save({}, storage_writer=files, planner=_Saver(blocks), process_group=group)
        except CheckpointException as error:
            rank, (cause, _) = min(error.failures.items())
            raise UserError(
                f"{final}: rank {rank} cannot write the checkpoint ({cause}); check the free disk space"
            ) from None
        finally:
            blocks.clear()
        on_rank_0(finish, group, f"{final}: the checkpoint")

    return write


def read_blocks(folder: Path, blocks: list[Block]) -> None:
    """Load checkpoint shards into the blocks' tensors in place, without collective operations."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", message=".*single process")
        state_dict_loader.load(
            {}, storage_reader=CheckpointReader(folder), planner=_Loader(blocks), no_dist=True
        )


def write_gathered(
    weights: Iterator[tuple[str, Tensor]], write: Callable[[Iterator[Tensor]], None], group: Any
) -> None:
    """Gather weights across all ranks and write them on rank 0.

    If the write fails with an `OSError`, every rank raises `UserError`.
    """
    tensors = (tensor for _, tensor in weights)

    def write_all() -> None:
        try:
            write(tensors)
        finally:
            deque(tensors, maxlen=0)  # Finish the gathers, or the other ranks would hang.

    if dist.get_rank():
        deque(tensors, maxlen=0)
    on_rank_0(write_all, group, "trainer: weights")


def on_rank_0(work: Callable[[], object], group: Any, what: str) -> None:
    """Run `work` on rank 0, and raise `UserError` on all ranks if it fails with an `OSError`."""
    failure = ""
    if dist.get_rank() == 0:
        try:
            work()
        except OSError as error:
            failure = str(error)
    if message := broadcast_bytes(failure.encode(errors="replace"), group):
        raise UserError(f"{what} cannot be written: {message.decode()}")


class _Saver(DefaultSavePlanner):
    def __init__(self, blocks: list[Block]) -> None:
        super().__init__(flatten_state_dict=False)
        self._blocks = {MetadataIndex(block.key, block.offsets): block for block in blocks}

    def create_local_plan(self) -> SavePlan:
        return SavePlan(
            [
                WriteItem(
                    index,
                    WriteItemType.SHARD,
                    tensor_data=TensorWriteData(
                        block.chunk, TensorProperties(block.tensor.dtype), block.size
                    ),
                )
                for index, block in self._blocks.items()
            ]
        )

    def resolve_data(self, write_item: WriteItem) -> Tensor:
        """Return the tensor to write, with its storage trimmed to its own bytes.

        torch copies any view of a larger storage, and keeps the copy until the file is complete.
        """
        tensor: Any = self._blocks[write_item.index].tensor.contiguous()
        start = tensor.storage_offset() * tensor.itemsize
        storage = tensor.untyped_storage()[start : start + tensor.nbytes]
        return tensor.new_empty(0).set_(storage, 0, tensor.shape)


class _Loader(DefaultLoadPlanner):
    def __init__(self, blocks: list[Block]) -> None:
        super().__init__(flatten_state_dict=False)
        self._blocks = blocks
        self._targets = {MetadataIndex(block.key, block.offsets): block.tensor for block in blocks}

    def create_local_plan(self) -> LoadPlan:
        assert self.metadata is not None
        stored: dict[str, Any] = self.metadata.state_dict_metadata
        chunks: dict[str, list[ChunkStorageMetadata]] = {}
        for block in self._blocks:
            chunks.setdefault(block.key, []).append(block.chunk)
        return LoadPlan(
            [
                item
                for key in chunks
                for item in create_read_items_for_chunk_list(key, stored[key], chunks[key])
            ]
        )

    def lookup_tensor(self, index: MetadataIndex) -> Tensor:
        return self._targets[index]
