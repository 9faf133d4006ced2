"""Megatron weights and optimizer state as a PyTorch distributed checkpoint, under Megatron's names.

Each weight and optimizer state is one global tensor, with layers and then experts as leading dimensions. A
checkpoint therefore loads in place under any parallel layout and optimizer options. A directory gets its
final name only when complete.
"""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import torch
from megatron.core import parallel_state
from torch import Tensor

from executor.trainer.checkpoint_metadata import read_facts, write_facts
from executor.trainer.checkpoint_reader import DAMAGE, CheckpointReader, damaged, stored_name
from executor.trainer.common.blocks import Block, read_blocks, writer
from executor.trainer.mcore.model import unwrapped
from executor.trainer.mcore.optimizer import MASTER, MOMENTS, Piece, ShardedAdam, spread
from executor.trainer.mcore.shards import shards_of
from executor.trainer.models import mapping
from executor.trainer.models.shape import ModelShape
from libra.core.errors import UserError


def stage(
    model: Any, optimizer: ShardedAdam, version: int, folder: str | Path, model_path: str = "", base: str = ""
) -> Callable[[Any], None]:
    """Copy this rank's training state to the host, and return a function that writes the checkpoint.

    Every rank must call that function, from any thread, with the same gloo group. It raises `UserError` on
    failure. Offloaded optimizer state is not copied, so it must not change until the write ends. `base` is a
    hash of the initial model's weights.
    """
    gpt, final, steps = unwrapped(model), Path(folder), optimizer.num_steps
    blocks: list[Block] = []
    for group, by_rank in spread(shards_of(gpt)):
        for piece in by_rank[group.rank()]:
            if piece.shard.counts(gpt.shape):
                blocks += _blocks(piece, piece.weight.to("cpu", copy=True), gpt.shape)
    for piece in filter(optimizer.is_original, optimizer.pieces if steps else ()):
        state = {name: tensor.to("cpu", copy=not piece.offloaded) for name, tensor in piece.state.items()}
        stored = {name: state[name] for name in MOMENTS}
        if piece.weight.dtype != torch.float32:
            stored[MASTER] = piece.master(state)
        for name, tensor in stored.items():
            blocks += _blocks(piece, tensor, gpt.shape, name)

    return writer(
        blocks,
        final,
        model_path,
        lambda into: write_facts(into, version, steps > 0, model_path, steps, base=base),
    )


@torch.no_grad()
def load(model: Any, optimizer: ShardedAdam, folder: str | Path) -> int:
    """Load a checkpoint, keeping the optimizer's hyperparameters, and return its policy version.

    Raises:
        UserError: If `folder` is not a checkpoint of this model.
    """
    facts, gpt, folder = read_facts(folder), unwrapped(model), Path(folder)
    try:
        reader = _Reader(folder, gpt.shape)
        whole = [Piece(shard, 0, len(shard.weight)) for shard in shards_of(gpt)]
        reader.read([(piece, piece.weight, "") for piece in whole])
        optimizer.reload_model_params()
        if facts["with_optimizer"]:
            reader.read([(piece, piece.state[name], name) for piece in optimizer.pieces for name in MOMENTS])
            if gpt.config.bf16:
                masters = {piece: torch.empty(piece.weight.shape, device="cpu") for piece in optimizer.pieces}
                reader.read([(piece, master, reader.master) for piece, master in masters.items()])
                for piece, master in masters.items():
                    piece.set_master(master, piece.state)
            optimizer.num_steps = facts["adam_steps"] if "adam_steps" in facts else _legacy_adam_steps(folder)
    except DAMAGE as error:
        raise damaged(folder) from error
    return facts["version"]


def _legacy_adam_steps(folder: Path) -> int:
    """Read Adam's step count from Megatron's common state, where checkpoint formats 1 and 2 store it."""
    stored: Any = CheckpointReader(folder).read_common_state()["optimizer"]
    # In bfloat16, the state is nested one level deeper.
    return int(stored.get("optimizer", stored)["state"]["common_step"])


def _blocks(piece: Piece, tensor: Tensor, shape: ModelShape, state: str = "") -> Iterator[Block]:
    """Yield the slices of `tensor` with their positions in the checkpoint's unsharded tensor.

    `tensor` covers the parameter rows in `piece`. `state` is its optimizer state name, or empty for a weight.
    """
    shard = piece.shard
    rule, group = mapping.rule_of(shard.full_name(), shape), shard.tensor_group
    size, offsets = list(shard.weight.shape), [0] * shard.weight.ndim
    if shard.is_experts:
        size[0] *= parallel_state.get_expert_model_parallel_world_size()
        offsets[0] = shard.first_expert
    key = f"optimizer.state.{state}." * bool(state) + stored_name(
        shard.name, shard.layer is not None, shard.is_copy
    )
    lead_size, lead = ([shape.num_layers], [shard.layer]) if shard.layer is not None else ([], [])
    axis = (rule.split or 0) + shard.is_experts
    ranks, rank = (group.size(), group.rank()) if rule.split is not None else (1, 0)
    halves = 2 if rule.layout == "gate_up" else 1  # Stored as all gate rows, then all up rows.
    width = shard.weight.shape[axis] // halves
    size[axis] *= ranks
    for half in range(halves):
        start, stop, at = half * width, (half + 1) * width, list(offsets)
        at[axis] = (half * ranks + rank) * width
        if axis:
            part = tensor.narrow(axis, start, width)
            at[0] += piece.start
        else:
            first, last = max(start, piece.start), min(stop, piece.stop)
            if first >= last:
                continue
            part = tensor[first - piece.start : last - piece.start]
            at[0] += first - start
        yield Block(key, torch.Size(lead_size + size), torch.Size(lead + at), part[None] if lead else part)


class _Reader:
    """A reader of one rank's checkpoint shards that uses no collective operations.

    Attributes:
        master: The optimizer state name of the float32 master weights, or "" if none are stored.
    """

    def __init__(self, folder: Path, shape: ModelShape) -> None:
        self._folder, self._shape = folder, shape
        self._stored: dict[str, Any] = CheckpointReader(folder).read_metadata().state_dict_metadata
        self.master = MASTER if any(f".{MASTER}." in key for key in self._stored) else ""

    def read(self, wanted: list[tuple[Piece, Tensor, str]]) -> None:
        blocks = [
            self._resolve_block(each)
            for piece, to, state in wanted
            for each in _blocks(piece, to, self._shape, state)
        ]
        read_blocks(self._folder, blocks)

    def _resolve_block(self, block: Block) -> Block:
        if block.key not in self._stored and "decoder.layers." in block.key:
            # Megatron stores some models with one key per layer.
            key = block.key.replace("decoder.layers.", f"decoder.layers.{block.offsets[0]}.")
            block = Block(key, block.size[1:], block.offsets[1:], block.tensor[0])
        if block.key not in self._stored or self._stored[block.key].size != block.size:
            raise UserError(
                f"{self._folder}: has no {block.key} of shape {tuple(block.size)}; name a checkpoint of this model"
            )
        return block
