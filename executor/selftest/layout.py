"""Extracts the GPU placement and parallelism of the user's job, for the self-test to reproduce."""

from dataclasses import asdict
from typing import Any, NamedTuple

from libra.config.reading.tree import Document
from libra.core.errors import UserError
from libra.job.resolve import REAL_RUN, resolve


class Layout(NamedTuple):
    """The GPU placement and parallelism of the user's job, as config overrides.

    Attributes:
        settings: The overrides, or empty if the layout is unknown.
        has_experts: Whether the job trains an MoE model.
        missing: The reason why the layout is unknown.
    """

    settings: dict[str, Any]
    has_experts: bool = False
    num_dp_ranks: int = 1
    missing: str = ""


def layout_of(job: Document) -> Layout:
    """Return the job's placement, parallel sizes and weight sync mode, whether configured or planned."""
    if "workload" not in job.tree:
        return Layout({}, missing="it needs a job file with a workload")
    try:
        resolved = resolve(job, REAL_RUN)
        experiment = resolved.experiment
        trainer, colocation = experiment.train_layout(), experiment.colocation_cost()
    except UserError as error:
        return Layout({}, missing=f"the job has no layout yet: {error}")
    instances = experiment.heterogeneous_rollout.instances
    settings: dict[str, Any] = {
        "cluster": asdict(experiment.cluster),
        "colocate": experiment.colocate,
        "train_gpus": experiment.train_gpus,
        "heterogeneous_rollout.instances": [
            {"tp": each.tp, "dp": each.dp, "count": each.count} for each in instances
        ],
        "stream_training": experiment.stream_training,
        "executor.weight_sync.mode": "direct" if resolved.executor.weight_sync.mode == "direct" else "disk",
    }
    if colocation:
        settings["colocated_engines"] = "pause" if colocation.pauses else "sleep"
    if experiment.trainer.fsdp:
        settings["trainer.fsdp"] = True
    else:
        settings |= {
            f"trainer.train_{name}_size": getattr(trainer, name) for name in ("tp", "pp", "cp", "ep")
        }
    return Layout(settings, bool(experiment.model.num_experts), trainer.dp)
