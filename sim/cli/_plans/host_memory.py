"""A note for plans whose trainer needs more host memory than a node might have."""

from typing import Final

from libra.cost.hardware import GIB
from libra.cost.training.memory import footprint_of, state_bytes, train_memory
from libra.planner.plan import Plan
from libra.planner.problem import Problem

_NOTABLE_GIB: Final = 128.0
"""The host memory that every node is assumed to have, so that a smaller need is not worth a note."""


def host_memory_note(problem: Problem, plan: Plan, *, is_colocated: bool) -> str:
    """Return a note on the trainer's peak host memory per node, or "" if it is below 128 GiB."""
    layout, model = plan.train, problem.model
    memory, ranks = train_memory(model, layout), min(layout.num_gpus, problem.gpus_per_node)
    # A colocated trainer also offloads its optimizer state and reference model to the host between steps.
    kept_gib = ranks * (memory.optimizer_gib + memory.reference_gib if is_colocated else memory.host_gib)
    whole_state_gib = model.trained_params * state_bytes(layout) / GIB
    whole_weights_gib = model.trained_params * footprint_of(layout).number_bytes / GIB
    on_gpus_gib = whole_weights_gib + (1 - layout.optimizer_offload_fraction) * whole_state_gib
    staged_gib = ranks * on_gpus_gib / layout.num_gpus
    if kept_gib + staged_gib < _NOTABLE_GIB:
        return ""
    return (
        f"a trainer's node needs about {kept_gib + staged_gib:,.0f} GiB of host memory: {kept_gib:,.0f} for "
        f"offloaded state, and {staged_gib:,.0f} while it writes a checkpoint"
    )
