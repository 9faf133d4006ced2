"""AdamW with float32 master weights, whose state can be sharded, offloaded and stored compactly.

The update is always PyTorch's fused AdamW on the weights' device, so these options affect only rounding.
Megatron's optimizers are not used, because they cannot reload sharded state without TransformerEngine.
"""

import contextlib
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import torch
import torch.distributed as dist
from torch import Tensor

from executor.trainer.colocation.offload import host_tensor
from executor.trainer.common.adam import adam_update, dither, squared_norm
from executor.trainer.mcore.model import unwrapped
from executor.trainer.mcore.shards import Shard, shards_of
from libra.config.executor.trainer import OptimizerConfig

MASTER: Final = "fp32_param"
MOMENTS: Final = ("exp_avg", "exp_avg_sq")
_REMAINDER: Final = "remainder"
_CHUNK: Final = 2**25
"""The number of parameters updated at a time. Two chunks of offloaded state are on the GPU at once."""


@dataclass(slots=True, eq=False)
class Piece:
    """A row range of a parameter shard, with its optimizer state if this rank owns it."""

    shard: Shard
    start: int
    stop: int
    state: dict[str, Tensor] = field(default_factory=dict)
    offloaded: bool = False

    @property
    def weight(self) -> Tensor:
        """A view of rows `start:stop` of the shard's weight."""
        return self.shard.weight.detach()[self.start : self.stop]

    @property
    def gradient(self) -> Tensor:
        """A view of rows `start:stop` of the shard's float32 gradient buffer."""
        weight: Any = self.shard.weight
        return weight.main_grad[self.start : self.stop]

    def master(self, state: dict[str, Tensor]) -> Tensor:
        """Return the float32 master weights, given their optimizer `state` on any device."""
        if _REMAINDER not in state:
            return state.get(MASTER, self.weight)
        remainder = state[_REMAINDER]
        return self.weight.to(remainder.device).float().view(torch.int32).add_(remainder).view(torch.float32)

    def set_master(self, master: Tensor, state: dict[str, Tensor]) -> None:
        """Write float32 master weights to the model and to the optimizer `state`."""
        if _REMAINDER in state:
            # Ties round away from zero, so that the remainder always fits 16 signed bits.
            rounded = (master.view(torch.int32) + 0x8000).bitwise_and_(-0x10000)
            self.weight.copy_(rounded.view(torch.float32))
            state[_REMAINDER].copy_(master.view(torch.int32) - rounded)
        elif MASTER in state:
            state[MASTER].copy_(master)
            self.weight.copy_(master)


def shares(pieces: Sequence[Piece], fractions: Sequence[float]) -> list[list[Piece]]:
    """Split a list of parameter row ranges into consecutive partitions, cutting only between rows.

    Args:
        fractions: The cumulative fraction of all elements at which each partition but the last ends.
    """
    total, done = sum(piece.weight.numel() for piece in pieces), 0
    ends = [0.0, *(fraction * total for fraction in fractions), total]
    found: list[list[Piece]] = [[] for _ in ends[1:]]
    for piece in pieces:
        rows, size = piece.stop - piece.start, piece.weight.numel()
        cuts = [piece.start + min(max(round((end - done) * rows / size), 0), rows) for end in ends]
        for share, start, stop in zip(found, cuts, cuts[1:], strict=False):
            if start < stop:
                share.append(Piece(piece.shard, start, stop))
        done += size
    return found


def spread(shards: Sequence[Shard]) -> Iterator[tuple[Any, list[list[Piece]]]]:
    """Divide the shards' rows evenly among the data-parallel ranks that have copies of them.

    Yields:
        A process group and each member's row ranges, separately for dense and expert weights.
    """
    for is_experts in (False, True):
        if same := [Piece(s, 0, len(s.weight)) for s in shards if s.is_experts == is_experts]:
            group = same[0].shard.replica_group
            yield group, shares(same, [rank / group.size() for rank in range(1, group.size())])


class ShardedAdam:
    """An AdamW optimizer for Megatron models, with optional state sharding and CPU offload.

    All ranks must construct it and call `step` together.

    Attributes:
        pieces: The parameter row ranges that this rank updates.
    """

    def __init__(self, model: Any, config: OptimizerConfig) -> None:
        gpt = unwrapped(model)
        self.config, self.num_steps = config, 0
        self.is_distributed = config.use_distributed_optimizer
        self._shape = gpt.shape
        shards = shards_of(gpt)
        self._device = shards[0].weight.device
        self._spread = list(spread(shards)) if self.is_distributed else []
        own = [Piece(shard, 0, len(shard.weight)) for shard in shards]
        if self.is_distributed:
            own = [piece for group, by_rank in self._spread for piece in by_rank[group.rank()]]
        fraction = config.optimizer_offload_fraction if config.optimizer_cpu_offload else 0.0
        self.is_offloaded = fraction > 0
        self._chunks: list[list[Piece]] = []
        for offloaded, part in zip((True, False), shares(own, [fraction]), strict=True):
            count = math.ceil(sum(piece.weight.numel() for piece in part) / _CHUNK)
            for chunk in filter(None, shares(part, [number / count for number in range(1, count)])):
                self._allocate(chunk, offloaded, config.use_precision_aware_optimizer)
                self._chunks.append(chunk)
        self.pieces = [piece for chunk in self._chunks for piece in chunk]
        self._streams = (
            [torch.cuda.Stream() for _ in range(2)] if fraction and torch.cuda.is_available() else []
        )
        self.reload_model_params()

    def _allocate(self, chunk: list[Piece], offloaded: bool, precision_aware: bool) -> None:
        kinds = dict.fromkeys(MOMENTS, torch.float32)
        if chunk[0].weight.dtype != torch.float32:
            kinds |= {_REMAINDER: torch.int16} if precision_aware else {MASTER: torch.float32}
        sizes = [piece.weight.numel() for piece in chunk]
        for name, dtype in kinds.items():
            if offloaded:
                block = host_tensor(sum(sizes), dtype)
            else:
                block = torch.zeros(sum(sizes), dtype=dtype, device=self._device)
            for piece, part in zip(chunk, block.split(sizes), strict=True):
                piece.state[name], piece.offloaded = part.view_as(piece.weight), offloaded

    def reload_model_params(self) -> None:
        """Reinitialize the master weights from the model's weights."""
        for piece in self.pieces:
            if piece.weight.dtype != torch.float32:
                piece.set_master(dither(piece.weight.float(), piece.start), piece.state)

    @torch.no_grad()
    def step(self) -> tuple[bool, float]:
        """Apply an AdamW update, unless the gradient is not finite.

        Returns:
            Whether the update was applied, and the gradient norm before clipping.
        """
        norm = self._gradient_norm()
        if not math.isfinite(norm):
            return False, norm
        for number, chunk in enumerate(self._chunks):
            # With two streams, one chunk is copied back to the host while the next is copied to the GPU.
            with torch.cuda.stream(self._streams[number % 2]) if self._streams else contextlib.nullcontext():
                self._update(chunk, norm)
        if self._streams:
            torch.cuda.synchronize()
        self.num_steps += 1
        for group, by_rank in self._spread:
            for owner, pieces in zip(dist.get_process_group_ranks(group), by_rank, strict=True):
                for piece in pieces if group.size() > 1 else ():
                    dist.broadcast(piece.weight, owner, group=group)
        return True, norm

    def is_original(self, piece: Piece) -> bool:
        """Return whether this rank has the primary copy of the optimizer state for `piece`.

        Exactly one rank does, so replicated state is counted and saved once.
        """
        shard = piece.shard
        return shard.counts(self._shape) and (self.is_distributed or shard.replica_group.rank() == 0)

    def _gradient_norm(self) -> float:
        gradients = [piece.gradient for piece in self.pieces if self.is_original(piece)]
        squares = squared_norm(gradients, self._device)
        return math.sqrt(squares.item())  # `item` also waits for the gradients.

    def _update(self, chunk: list[Piece], norm: float) -> None:
        device = self._device
        # Offloaded state is copied in and out even when training on a CPU.
        states = {
            piece: {k: v.to(device, non_blocking=True, copy=piece.offloaded) for k, v in piece.state.items()}
            for piece in chunk
        }
        masters = {piece: piece.master(state) for piece, state in states.items()}
        rows = [(masters[each], each.gradient, *(states[each][name] for name in MOMENTS)) for each in chunk]
        adam_update(rows, self.config, self.num_steps, norm)
        for piece, state in states.items():
            piece.set_master(masters[piece], state)
            for name, tensor in state.items() if piece.offloaded else ():
                piece.state[name].copy_(tensor, non_blocking=True)
