"""Recognises a real job that names no replicas, and fills in a job's hardware and concurrency."""

from math import ceil
from typing import Final, cast

from libra.config._completion import this_machine
from libra.config._launchers import abilities_of
from libra.config._reading.short_keys import short_key_errors
from libra.config.document import Document
from libra.config.job._asynchrony import given_batches_ahead
from libra.config.job._origins import fill, given_size
from libra.config.resolve import resolve
from libra.config.schema import ExperimentConfig
from libra.config.unchecked import router_defaults, value_at
from libra.core.errors import UserError, all_of

INSTANCES: Final = "heterogeneous_rollout.instances"
CONTEXT: Final = "heterogeneous_rollout.max_model_len"
STALENESS: Final = "max_head_offpolicyness"
IN_FLIGHT: Final = "max_concurrent_rollouts"
QUEUE: Final = "heterogeneous_rollout.scheduling.max_queue_length"
_ON_CPU: Final = {"heterogeneous_rollout.engine.block_size": 32, "executor.engines.dtype": "float32"}


def is_smallest_job(document: Document) -> bool:
    """Return whether the document trains a model on real episodes, and names no replicas. Raises UserError."""
    if value_at(document, INSTANCES) is not None or value_at(document, "workload.kind") != "environment":
        return False
    if missing := short_key_errors(document) + _missing_hardware(document):
        raise all_of(missing)
    return bool(value_at(document, "executor.model_path"))


def size_of(document: Document, key: str) -> int:
    """Return a top-level number of the experiment, or its default."""
    return given_size(document, key, cast(int, ExperimentConfig.__dataclass_fields__[key].default))


def work_ahead(document: Document) -> float:
    """Return the batches that may start ahead."""
    given = given_batches_ahead(document)
    return size_of(document, STALENESS) if given is None else given


def fill_concurrency(document: Document) -> None:
    """Let in as many trajectories as may start ahead, and let the router take them all."""
    in_flight = max(1, ceil((work_ahead(document) + 1) * size_of(document, "batch_size")))
    fill(document, {IN_FLIGHT: in_flight})
    if "max_queue_length" in router_defaults(document):
        fill(document, {QUEUE: in_flight})


def _missing_hardware(document: Document) -> list[UserError]:
    """The host that submits a job tells nothing about the nodes that will run it."""
    if not abilities_of(value_at(document, "executor.launcher")).spans_nodes:
        return []
    examples = {"hardware_config": "H100", "cluster": "{num_nodes: 1, gpus_per_node: 8}"}
    return [
        UserError(f"is required on a cluster, for example {key}: {example}", place=document.source, key=key)
        for key, example in examples.items()
        if key not in document.tree
    ]


def fill_hardware(document: Document) -> None:
    """Fill in this machine's GPUs, or its CPU, unless the experiment names its hardware."""
    if not {"hardware_config", "cluster"} <= document.tree.keys():
        gpus = [] if value_at(document, "hardware_config") == "CPU" else this_machine.find_gpus() or []
        smallest = min(gpus, key=lambda each: each["total_gib"], default=None)
        hardware = this_machine.hardware_of(smallest["name"], smallest["total_gib"]) if smallest else "CPU"
        fill(
            document,
            {"hardware_config": hardware, "cluster": {"num_nodes": 1, "gpus_per_node": len(gpus) or 1}},
        )
    if value_at(document, "hardware_config") == "CPU":
        fill(document, _ON_CPU)
        if value_at(document, "executor.trainer.dtype") is None:
            fill(document, {"trainer.dtype": "float32"})


def share_prompts_on_cpu(document: Document) -> None:
    """Share prompts where Megatron trains on a CPU. It is kept for released callers: completion does so anyway."""
    keys = ("trainer.share_prompts", "trainer.fsdp", "executor.trainer.routing_replay")
    is_given = any(value_at(document, key) is not None for key in keys)
    is_open = value_at(document, "hardware_config") == "CPU" and not is_given
    if is_open and not resolve(document, {}).experiment.model.layers:
        fill(document, {"trainer.share_prompts": True})
