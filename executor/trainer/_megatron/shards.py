"""Where each weight of a rank lies in the whole model, and which ranks hold the rest of it or copies of it."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final

from megatron.core import parallel_state
from torch import Tensor

from executor.trainer._models import mapping
from executor.trainer._models.shape import ModelShape

_LAYER: Final = re.compile(r"decoder\.layers\.(\d+)\.(.+)")
_EXPERTS: Final = "mlp.experts."


@dataclass(frozen=True, slots=True, eq=False)
class Shard:
    """One parameter of this rank.

    layer: its global number, None outside the layers. name: within the layer. is_copy: the output layer of a tied
    model on the last of several stages. The weights of experts are stacked along a first dimension.
    """

    weight: Tensor
    layer: int | None
    name: str
    is_copy: bool = False

    @property
    def is_experts(self) -> bool:
        """Whether it holds stacked experts."""
        return self.name.startswith(_EXPERTS)

    @property
    def tensor_group(self) -> Any:
        """The ranks that cut up each matrix."""
        if self.is_experts:
            return parallel_state.get_expert_tensor_parallel_group()
        return parallel_state.get_tensor_model_parallel_group()

    @property
    def replica_group(self) -> Any:
        """The ranks that hold this very shard."""
        if self.is_experts:
            return parallel_state.get_expert_data_parallel_group()
        return parallel_state.get_data_parallel_group(with_context_parallel=True)

    @property
    def first_expert(self) -> int:
        """Global number of the first stacked expert."""
        return parallel_state.get_expert_model_parallel_rank() * len(self.weight)

    def full_name(self, expert: int = 0) -> str:
        """As `executor.trainer._models.mapping` knows it."""
        name = self.name
        if self.is_experts:
            name = f"{_EXPERTS}local_experts.{expert}.{name.removeprefix(_EXPERTS)}.weight"
        return name if self.layer is None else f"decoder.layers.{self.layer}.{name}"

    def matrices(self) -> Iterator[tuple[str, Tensor]]:
        """The weight under its full name, or each expert's view of it."""
        if self.is_experts:
            for expert, matrix in enumerate(self.weight.detach(), self.first_expert):
                yield self.full_name(expert), matrix
        else:
            yield self.full_name(), self.weight

    def counts(self, shape: ModelShape) -> bool:
        """Whether this is the one place among TP ranks and stages where its values are counted and saved."""
        is_split = mapping.rule_of(self.full_name(), shape).split is not None
        return not self.is_copy and (is_split or self.tensor_group.rank() == 0)


def shards_of(gpt: Any) -> list[Shard]:
    """The parameters of an unwrapped model, in the same order on all ranks of a stage."""
    numbers = [layer.layer_number - 1 for layer in gpt.decoder.layers]
    return [
        Shard(weight, numbers[int(match[1])], match[2])
        if (match := _LAYER.fullmatch(name))
        else Shard(weight, None, name, name == mapping.OUTPUT and gpt.share_embeddings_and_output_weights)
        for name, weight in gpt.named_parameters()
    ]
