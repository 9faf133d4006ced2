"""Estimates the host memory that a plan's trainer needs on each of its nodes."""

from typing import NamedTuple

from libra.cost.hardware import GIB, Model
from libra.cost.training.layout import TrainLayout
from libra.cost.training.memory import footprint_of, state_bytes, train_memory


class HostMemory(NamedTuple):
    """The peak host memory of one node's trainer ranks, without that of the processes themselves."""

    offloaded_gib: float
    checkpoint_gib: float

    def __str__(self) -> str:
        return (
            f"a trainer's node needs about {sum(self):,.0f} GiB of host memory: {self.offloaded_gib:,.0f} for "
            f"offloaded state, and {self.checkpoint_gib:,.0f} while it writes a checkpoint"
        )


def host_memory(model: Model, layout: TrainLayout, gpus_per_node: int, *, is_colocated: bool) -> HostMemory:
    """Return the host memory that a trainer needs on its fullest node."""
    memory, ranks = train_memory(model, layout), min(layout.num_gpus, gpus_per_node)
    offloaded_gib = memory.host_gib
    if is_colocated:  # Between steps the reference model moves to the host, as other trainers' optimizers do.
        offloaded_gib += memory.reference_gib + memory.optimizer_gib * (layout.implementation != "libra")
    staged_bytes = footprint_of(layout).number_bytes + (1 - layout.optimizer_offload_fraction) * state_bytes(
        layout
    )
    return HostMemory(
        ranks * offloaded_gib, ranks * model.trained_params * staged_bytes / GIB / layout.num_gpus
    )
