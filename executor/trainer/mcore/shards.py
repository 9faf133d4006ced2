"""The mapping from a rank's parameter shards to the global model and to their process groups."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final

from megatron.core import parallel_state
from torch import Tensor

from executor.trainer.models import mapping
from executor.trainer.models.shape import ModelShape

_EXPERTS: Final = "mlp.experts."


@dataclass(frozen=True, slots=True, eq=False)
class Shard:
    """This rank's shard of one model parameter, with MoE experts stacked along dimension 0.

    Attributes:
        layer: The global layer index, or None outside the layers.
        name: The name within the layer.
        is_copy: Whether this is the last pipeline stage's copy of tied embeddings.
    """

    weight: Tensor
    layer: int | None
    name: str
    is_copy: bool = False

    @property
    def is_experts(self) -> bool:
        """Whether the parameter contains stacked MoE experts."""
        return self.name.startswith(_EXPERTS)

    @property
    def tensor_group(self) -> Any:
        """The tensor-parallel process group for this parameter."""
        if self.is_experts:
            return parallel_state.get_expert_tensor_parallel_group()
        return parallel_state.get_tensor_model_parallel_group()

    @property
    def replica_group(self) -> Any:
        """The data-parallel group of ranks that have identical copies of this shard."""
        if self.is_experts:
            return parallel_state.get_expert_data_parallel_group()
        return parallel_state.get_data_parallel_group(with_context_parallel=True)

    @property
    def first_expert(self) -> int:
        """The global index of this shard's first expert."""
        return parallel_state.get_expert_model_parallel_rank() * len(self.weight)

    def full_name(self, expert: int = 0) -> str:
        """Return the global Megatron parameter name, as used by `executor.trainer.models.mapping`."""
        name = self.name
        if self.is_experts:
            name = f"{_EXPERTS}local_experts.{expert}.{name.removeprefix(_EXPERTS)}.weight"
        return name if self.layer is None else f"decoder.layers.{self.layer}.{name}"

    def matrices(self) -> Iterator[tuple[str, Tensor]]:
        """Yield the weight with its full name, or one named view per expert for stacked experts."""
        if self.is_experts:
            for expert, matrix in enumerate(self.weight.detach(), self.first_expert):
                yield self.full_name(expert), matrix
        else:
            yield self.full_name(), self.weight

    def counts(self, shape: ModelShape) -> bool:
        """Return whether to include this shard in the gradient norm and in checkpoints.

        If several TP ranks or pipeline stages have the same values, only one copy is included.
        """
        is_split = mapping.rule_of(self.full_name(), shape).split is not None
        return not self.is_copy and (is_split or self.tensor_group.rank() == 0)


def shards_of(gpt: Any) -> list[Shard]:
    """Return an unwrapped model's parameter shards, in the same order on all ranks of a pipeline stage."""
    numbers = [layer.layer_number - 1 for layer in gpt.decoder.layers]
    return [
        Shard(weight, numbers[int(match[1])], match[2])
        if (match := mapping.LAYER.fullmatch(name))
        else Shard(weight, None, name, name == mapping.OUTPUT and gpt.share_embeddings_and_output_weights)
        for name, weight in gpt.named_parameters()
    ]
