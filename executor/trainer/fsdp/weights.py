"""Export of FSDP model or LoRA weights under their Hugging Face checkpoint names.

Weights are gathered one layer at a time, in the forward pass's dtype.
"""

import re
import zlib
from collections.abc import Container, Iterator, Mapping
from dataclasses import dataclass
from itertools import chain, groupby
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from safetensors import safe_open
from torch import Tensor
from transformers.core_model_loading import revert_weight_conversion

from executor.trainer.byte_stream import ALIGNMENT
from executor.trainer.common.blocks import write_gathered
from executor.trainer.fsdp.loading import ShardedModel, local
from executor.trainer.models.hf_folder import copy_small_files, stream_hf
from executor.trainer.models.shape import TOKENIZER_PREFIXES, float32_weights, weight_files
from libra.core.errors import UserError


@dataclass(frozen=True, slots=True, eq=False)
class _Shard:
    name: str
    parameter: Any

    @property
    def weight(self) -> Tensor:
        return local(self.parameter)


class ShardStream:
    """A reader that gathers FSDP shards into full weights, for weight sync and export.

    `source` is the directory that the model was loaded from.
    """

    def __init__(self, sharded: ShardedModel, source: str) -> None:
        self._sharded, self._source = sharded, source
        self._all = {name: _Shard(name, each) for name, each in sharded.parameters.items()}
        self.shards = [each for each in self._all.values() if each.parameter.requires_grad]
        self._model_described = dict(self._model(None, meta=True))
        self.described = dict(self._adapter(None, meta=True)) if sharded.adapter else self._model_described
        if unknown := self._model_described.keys() - weight_files(source).keys():
            raise UserError(
                f"model {source}: transformers would save a weight as {min(unknown)}, which its files name "
                "otherwise; load and save the model once with transformers"
            )

    def held(self) -> Iterator[tuple[_Shard, Tensor]]:
        return ((each, each.weight.to(self._sharded.dtype)) for each in self.shards if each.weight.numel())

    def read(self, copies: Mapping[Any, Tensor] | None = None) -> Iterator[tuple[str, Tensor]]:
        return self._adapter(copies) if self._sharded.adapter else self._model(copies)

    def pieces(self, most_bytes: int) -> Iterator[Tensor]:
        """Yield the same data as `read`, splitting large weights into pieces of about `most_bytes`.

        Weights that transformers converts on saving are gathered whole.
        """
        model = self._sharded.model
        whole = self._adapter(None) if self._sharded.adapter else self._buffers(meta=False)
        yield from (tensor for _, tensor in whole)
        for _, names in groupby(() if self._sharded.adapter else self._all, key=_layer_of):
            layer = {name: self._gather_full(name, None, meta=True) for name in names}
            stored = revert_weight_conversion(model, layer)
            unchanged = {name: own for name in stored for own in layer if stored[name] is layer[own]}
            others = (own for own in layer if own not in unchanged.values())
            converted = revert_weight_conversion(
                model, {own: self._gather_full(own, None, False) for own in others}
            )
            for name, like in stored.items():
                if name in unchanged:
                    yield from self._gather_in_chunks(unchanged[name], like, most_bytes)
                else:
                    yield converted.pop(name).contiguous()

    def _gather_in_chunks(self, name: str, like: Tensor, most_bytes: int) -> Iterator[Tensor]:
        if like.nbytes <= most_bytes or like[0].nbytes % ALIGNMENT:
            yield self._gather_full(name, None, meta=False)
            return
        own = self._all[name].weight.detach().flatten()
        ranks = dist.get_world_size()
        device = self._sharded.device
        step = max(1, most_bytes // ALIGNMENT) * ALIGNMENT // like.itemsize
        for rank, part in enumerate(like.chunk(ranks)):
            for start in range(0, part.numel(), step):
                piece = like.new_empty(min(step, part.numel() - start), device=device)
                if rank == dist.get_rank():
                    piece.copy_(own[start : start + step])
                if ranks > 1:
                    dist.broadcast(piece, rank)
                yield piece

    def write(
        self,
        folder: Path,
        copies: Mapping[Any, Tensor] | None,
        final: bool,
        group: Any,
        float32: bool = False,
    ) -> None:
        """Gather the model, or only its adapter if training with LoRA, and write it to `folder`.

        Args:
            copies: Saved shard values to use instead of the current weights.
            final: Always write the full model. Any adapter is merged, and also saved in `adapter/`. Weights
                that a mixed-precision base model stores in float32 stay float32.
            float32: Write all weights in float32.
        """
        adapter, dtype = self._sharded.adapter, torch.float32 if float32 else self._sharded.dtype
        if final or not adapter:
            wide, frozen = self.source_float32() if final else (set[str](), set[str]())
            wide = self._all.keys() if float32 else wide
            described = dict(self._model(None, True, wide)) if wide else self._model_described
            weights = (each for each in self._model(copies, False, wide) if each[0] not in frozen)
            changed = {name: each for name, each in described.items() if name not in frozen}
            write_gathered(weights, lambda tensors: self._write_model(changed, tensors, folder, dtype), group)
        if adapter:
            into, names = folder / "adapter" if final else folder, list(self.described)

            def write_adapter(tensors: Iterator[Tensor]) -> None:
                adapter.write(names, tensors, into)
                if final:  # The tokenizer may come from the initial adapter.
                    copy_small_files(Path(self._source), into, TOKENIZER_PREFIXES)

            write_gathered(self.read(copies), write_adapter, group)

    def source_float32(self) -> tuple[set[str], set[str]]:
        """Return the names of the weights that a mixed-precision base model stores in float32.

        Returns:
            The trained weights' parameter names, and the frozen weights' keys in the model's files.
        """
        stored, trained, frozen = float32_weights(self._source), set[str](), set[str]()
        for names in self._layers() if stored else ():
            layer = {name.replace(".base_layer.", "."): self._gather_full(name, None, True) for name in names}
            own = {id(tensor): name for name, tensor in zip(names, layer.values(), strict=True)}
            for name, tensor in revert_weight_conversion(self._sharded.model, layer).items():
                if name in stored and (found := own.get(id(tensor))):
                    if self._sharded.adapter and not found.endswith(".base_layer.weight"):
                        frozen.add(name)
                    else:
                        trained.add(found)
        return trained, frozen | stored.intersection(dict(self._buffers(meta=True)))

    def _write_model(
        self, described: dict[str, Tensor], tensors: Iterator[Tensor], folder: Path, dtype: torch.dtype
    ) -> None:
        """Write the model, copying weights not in `described`, such as a vision tower, from the source."""
        rest: dict[str, Tensor] = {}
        for name, file in weight_files(self._source).items():
            # Some models with tied embeddings store a copy, which would be stale.
            is_copy = name.endswith("lm_head.weight") and name not in self._model_described
            if name not in described and not is_copy:
                with safe_open(file, framework="pt") as opened:
                    rest[name] = opened.get_tensor(name)  # This only memory-maps the file.
        name = str(dtype).removeprefix("torch.")
        stream_hf(described | rest, chain(tensors, rest.values()), self._source, folder, name)
        for path in Path(self._source).glob("*.py"):
            (folder / path.name).write_bytes(path.read_bytes())

    def _adapter(
        self, copies: Mapping[Any, Tensor] | None, meta: bool = False
    ) -> Iterator[tuple[str, Tensor]]:
        assert self._sharded.adapter is not None
        for shard in self.shards:
            yield self._sharded.adapter.stored_name(shard.name), self._gather_full(shard.name, copies, meta)

    def _buffers(self, meta: bool) -> list[tuple[str, Tensor]]:
        """Return the model's buffers, widest dtype first.

        Weight sync sends them before the parameters, so this order keeps concatenated tensors memory-aligned.
        """
        buffers = {name: each.to("meta") if meta else each for name, each in self._sharded.buffers.items()}
        stored = revert_weight_conversion(self._sharded.model, buffers)
        return sorted(stored.items(), key=lambda each: -each[1].itemsize)

    def _layers(self) -> Iterator[list[str]]:
        """Yield each layer's parameter names, excluding LoRA parameters."""
        return (
            list(names) for _, names in groupby((n for n in self._all if ".lora_" not in n), key=_layer_of)
        )

    def _model(
        self, copies: Mapping[Any, Tensor] | None, meta: bool = False, wide: Container[str] = ()
    ) -> Iterator[tuple[str, Tensor]]:
        """Yield all model weights with any adapter merged, using float32 for the parameters in `wide`."""
        model, adapter = self._sharded.model, self._sharded.adapter
        yield from self._buffers(meta)
        for names in self._layers():
            layer: dict[str, Tensor] = {}
            for name in names:
                whole = self._gather_full(name, copies, meta, name in wide)
                if adapter and name.endswith(".base_layer.weight") and not meta:
                    pair = adapter.matrices(name.removesuffix(".base_layer.weight"))
                    a, b = (self._gather_full(each, copies, meta).float() for each in pair)
                    merged = torch.addmm(whole.float(), b, a, alpha=adapter.scale)
                    whole = merged if whole.dtype == torch.float32 else _rounded_stochastically(merged, name)
                layer[name.replace(".base_layer.", ".")] = whole
            for name, tensor in revert_weight_conversion(model, layer).items():
                yield name, tensor.contiguous()

    def _gather_full(
        self, name: str, copies: Mapping[Any, Tensor] | None, meta: bool, wide: bool = False
    ) -> Tensor:
        shard, ranks = self._all[name], dist.get_world_size()
        shape, dtype = shard.parameter.shape, torch.float32 if wide else self._sharded.dtype
        if meta:
            return torch.empty(shape, dtype=dtype, device="meta")
        own = (copies or {}).get(shard, shard.weight).to(self._sharded.device, dtype)
        if ranks == 1:
            return own
        parts = own.new_empty(ranks, -(-shape[0] // ranks), *shape[1:])
        mine = parts[dist.get_rank()]
        mine[: len(own)] = own
        dist.all_gather(list(parts), mine.clone())
        return parts.flatten(0, 1)[: shape[0]]


def _rounded_stochastically(exact: Tensor, name: str) -> Tensor:
    """Stochastically round float32 to bfloat16, seeded by `name` and overwriting `exact`.

    Rounding to nearest would lose every change below half a ULP, which is most of what LoRA learns.
    """
    generator = torch.Generator(exact.device).manual_seed(zlib.crc32(name.encode()))
    bits = exact.view(torch.int32)
    bits += torch.empty_like(bits).random_(2**16, generator=generator)
    return bits.bitwise_and_(-(2**16)).view(torch.float32).bfloat16()


def _layer_of(name: str) -> str:
    """Return a parameter name's prefix through the layer index, or the full name if it has none."""
    match = re.match(r".*?\.\d+\.", name)
    return match[0] if match else name
