"""Export of Megatron weights under Hugging Face names, gathered on device one parameter at a time.

Each weight is exported exactly once and is bit-identical to the ranks' shards.
"""

from collections.abc import Iterator, Mapping
from itertools import chain, product
from operator import itemgetter
from typing import Any

import torch
import torch.distributed as dist
from megatron.core import parallel_state
from torch import Tensor

from executor.trainer.byte_stream import ALIGNMENT
from executor.trainer.common.exchange import all_gather_json
from executor.trainer.mcore.model import RankPosition, unwrapped
from executor.trainer.mcore.shards import Shard, shards_of
from executor.trainer.models import mapping
from executor.trainer.models.shape import ModelShape


class WeightStream:
    """A stream of a sharded Megatron model's full weights, in Hugging Face format.

    All ranks must construct it together.

    Attributes:
        described: A meta tensor for each weight, in the order of `read`.
    """

    def __init__(self, model: Any, shape: ModelShape, place: RankPosition) -> None:
        self._shape, self._place = shape, place
        self.shards = [shard for shard in shards_of(unwrapped(model)) if not shard.is_copy]
        own = [(shard.weight.shape, shard.layer, shard.name) for shard in self.shards]
        like = self.shards[0].weight
        self._stages = [
            [Shard(like.new_empty(size, device="meta"), layer, name) for size, layer, name in stage]
            for stage in filter(None, all_gather_json(own if place.speaks_for_stage else None, place.control))
        ]
        self.described = {
            name: tensor
            for stage in self._stages
            for shard in stage
            for name, tensor in self._converted(shard, self._gathered(shard, shard.weight))
        }

    def held(self) -> Iterator[tuple[Shard, Tensor]]:
        """Yield this rank's (shard, weight) pairs, taking duplicates only from data-parallel rank 0."""
        # The other replicas' values never reach global rank 0, which sends and writes the weights.
        return ((shard, shard.weight.detach()) for shard in self.shards if shard.replica_group.rank() == 0)

    def read(self, copies: Mapping[Shard, Tensor] | None = None) -> Iterator[tuple[str, Tensor]]:
        """Gather and yield every full weight by name, on every rank. All ranks must exhaust the iterator.

        `copies` gives saved shard values to use instead of the current weights.
        """
        for shard, own, source in self._in_order():
            weight = None if own is None else (copies or {}).get(own, own.weight.detach())
            yield from self._gather_full(shard, weight, source)

    def pieces(self, most_bytes: int) -> Iterator[Tensor]:
        """Yield the same data as `read`, gathering parameters larger than `most_bytes` in row chunks."""
        for shard, own, source in self._in_order():
            weight = None if own is None else own.weight.detach()
            like = self._gathered(shard, shard.weight)
            if like.nbytes > most_bytes and like.ndim > 2 and like.shape[-1] * like.itemsize % ALIGNMENT == 0:
                yield from self._gather_by_rows(shard, weight, source, most_bytes)
            else:
                yield from map(itemgetter(1), self._gather_full(shard, weight, source))

    def _in_order(self) -> Iterator[tuple[Shard, Shard | None, int]]:
        """Yield a tuple for each parameter shard of every pipeline stage.

        The tuple has a shape-only placeholder, this rank's shard (None for other stages) and the rank that
        sends it.
        """
        group: Any = parallel_state.get_pipeline_model_parallel_group()
        for stage, source in enumerate(dist.get_process_group_ranks(group)):
            for number, shard in enumerate(self._stages[stage]):
                yield shard, self.shards[number] if stage == self._place.pp_rank else None, source

    def _gather_full(self, shard: Shard, weight: Tensor | None, source: int) -> Iterator[tuple[str, Tensor]]:
        parts = self._gathered(shard, shard.weight if weight is None else weight.to(self._device))
        return self._converted(shard, self._broadcast_from_stage(parts, source))

    def _gather_by_rows(
        self, shard: Shard, weight: Tensor | None, source: int, most_bytes: int
    ) -> Iterator[Tensor]:
        like = self._gathered(shard, shard.weight)
        held: Tensor = shard.weight if weight is None else weight
        rule = mapping.rule_of(shard.full_name(), self._shape)
        row_bytes = like.shape[-1] * like.itemsize * (len(like) if rule.split == 1 else 1)
        runs = _runs(rule, self._shape, len(like), like.shape[-2], max(1, most_bytes // row_bytes))
        for expert, (rank, rows) in product(range(like.shape[1] if shard.is_experts else 1), runs):
            if shard.is_experts:
                owner, local = divmod(expert, len(held))
                piece = _broadcast(held[local, rows], owner, parallel_state.get_expert_model_parallel_group())
            else:
                piece = held[rows]
            if rule.split == 0:
                piece = _broadcast(piece, rank, shard.tensor_group)
            elif rule.split == 1:
                piece = _all_gather(piece, shard.tensor_group).transpose(0, 1).flatten(1)
            yield self._broadcast_from_stage(piece, source)

    def _broadcast_from_stage(self, tensor: Tensor, source: int) -> Tensor:
        """Broadcast a tensor from the pipeline stage that owns it. The other stages pass a meta tensor."""
        tensor = (
            tensor.new_empty(tensor.shape, device=self._device) if tensor.is_meta else tensor.contiguous()
        )
        if self._place.pp_size > 1:
            group: Any = parallel_state.get_pipeline_model_parallel_group()
            dist.broadcast(tensor, source, group=group)
        return tensor

    @property
    def _device(self) -> torch.device:
        return self.shards[0].weight.device

    def _gathered(self, shard: Shard, weight: Tensor) -> Tensor:
        """All-gather a weight over the EP and TP groups, stacking the TP shards along dimension 0."""
        if shard.is_experts:
            weight = _all_gather(weight, parallel_state.get_expert_model_parallel_group()).flatten(0, 1)
        is_split = mapping.rule_of(shard.full_name(), self._shape).split is not None
        return _all_gather(weight, shard.tensor_group) if is_split else weight[None]

    def _converted(self, shard: Shard, parts: Tensor) -> Iterator[tuple[str, Tensor]]:
        for expert, matrix in enumerate(parts.unbind(1) if shard.is_experts else [parts]):
            rule = mapping.rule_of(shard.full_name(expert), self._shape)
            yield from mapping.to_hf(rule, matrix.unbind(), self._shape).items()


def _runs(
    rule: mapping.Rule, shape: ModelShape, num_ranks: int, num_rows: int, most_rows: int
) -> list[tuple[int, slice]]:
    """Return (TP rank, row slice) pairs that list a parameter's rows in Hugging Face order.

    Each slice has at most `most_rows` rows.
    """
    numbers = torch.arange(num_ranks * num_rows).view(num_ranks, num_rows)
    runs: list[tuple[int, slice]] = []
    for order in mapping.to_hf(rule, numbers.unbind(), shape).values() if rule.split == 0 else [numbers[0]]:
        breaks = ((order.diff() != 1) | (order[1:] % num_rows == 0)).nonzero().flatten() + 1
        for run in chain.from_iterable(each.split(most_rows) for each in order.tensor_split(breaks)):
            rank, first = divmod(int(run[0]), num_rows)
            runs.append((rank, slice(first, first + len(run))))
    return runs


def _broadcast(tensor: Tensor, rank: int, group: Any) -> Tensor:
    if group.size() == 1 or tensor.is_meta:
        return tensor
    tensor = tensor.contiguous() if group.rank() == rank else tensor.new_empty(tensor.shape)
    dist.broadcast(tensor, dist.get_global_rank(group, rank), group=group)
    return tensor


def _all_gather(tensor: Tensor, group: Any) -> Tensor:
    if group.size() == 1:
        return tensor[None]
    stacked = tensor.new_empty(group.size(), *tensor.shape)
    if not tensor.is_meta:
        dist.all_gather(list(stacked.unbind()), tensor, group=group)
    return stacked
