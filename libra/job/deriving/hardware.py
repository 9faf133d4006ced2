"""The keys that a job must have, and the hardware of a real run on this machine."""

from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from libra.config import this_machine
from libra.config.launchers import abilities_of
from libra.config.reading.short_keys import short_key_errors
from libra.core.errors import UserError, all_of
from libra.cost.hardware import find_gpu
from libra.job.choices import CHOSEN
from libra.job.spec.spec import Spec

_EXAMPLES: Final = {
    "workload": "{kind: preset, preset: dapo_math}",
    "model_arch_config": "Qwen3-8B",
    "hardware_config": "H100",
    "cluster": "{num_nodes: 1, gpus_per_node: 8}",
}
_CPU_BLOCK_TOKENS: Final = 32
_RACK_NODE_GPUS: Final = 4
"""The GPUs in a node of a rack that NVLink joins, such as a GB200 NVL72."""


def require_inputs(spec: Spec) -> None:
    """Raise one UserError that names every key that the job lacks and that Libra must not guess."""
    if errors := list(_missing(spec)):
        raise all_of(errors)


def _missing(spec: Spec) -> Iterator[UserError]:
    experiment, document = spec.experiment, spec.document
    # A simulation needs no data or reward.
    of_dataset = [
        each
        for each in short_key_errors(document)
        if spec.runs or (each.key == "model" and experiment.model_arch_config is None)
    ]
    yield from of_dataset
    # A job's submitting host may differ from its compute nodes.
    is_local = spec.runs and not abilities_of(spec.executor.launcher).spans_nodes
    has_model = experiment.model_arch_config is not None or bool(spec.executor.model_path)
    if spec.runs and not (has_model or of_dataset):
        yield UserError(
            "is required, for example model_path: Qwen/Qwen3-8B",
            place=document.source,
            key="executor.model_path",
        )
    given = {
        "workload": experiment.workload is not None,
        "model_arch_config": has_model or spec.runs or bool(of_dataset),
        "hardware_config": experiment.hardware_config is not None or is_local,
        "cluster": _has_cluster(spec) or is_local,
    }
    for key in (key for key, is_given in given.items() if not is_given):
        yield UserError(f"is required, for example {key}: {_EXAMPLES[key]}", place=document.source, key=key)
    if spec.train_gpus == 0 and experiment.heterogeneous_rollout.instances is None:
        problem = "is required without a trainer, for example instances: [{tp: 1, count: 4}]"
        yield UserError(problem, place=document.source, key="heterogeneous_rollout.instances")


def _has_cluster(spec: Spec) -> bool:
    cluster = spec.experiment.cluster
    return cluster.num_nodes is not None or cluster.gpus_per_node is not None


def derive_hardware(spec: Spec) -> None:
    """Take the unset hardware keys from this machine's GPUs, or from its CPU if it has none."""
    experiment = spec.experiment
    if experiment.hardware_config is None or not _has_cluster(spec):
        gpus = [] if spec.is_on_cpu else this_machine.find_gpus() or []
        smallest = min(gpus, key=lambda each: each["total_gib"], default=None)
        hardware = this_machine.hardware_of(smallest["name"], smallest["total_gib"]) if smallest else "CPU"
        spec.choose({"hardware_config": hardware}, CHOSEN)
        if not _has_cluster(spec):
            spec.choose({"cluster.num_nodes": 1, "cluster.gpus_per_node": len(gpus) or 1}, CHOSEN)
    with suppress(UserError):  # The job's checks report an unknown GPU with its place.
        if find_gpu(experiment.hardware_config or "").nvlink_domain_gpus:
            spec.choose({"cluster.gpus_per_node": _RACK_NODE_GPUS}, CHOSEN)
    if spec.is_on_cpu and spec.executor.model_path:
        given = (experiment.trainer.dtype, spec.executor.engines.dtype)
        dtype = "bfloat16" if "bfloat16" in given else "float32"
        spec.choose({"trainer.dtype": dtype, "executor.engines.dtype": dtype}, CHOSEN)
        spec.choose({"heterogeneous_rollout.engine.block_size": _CPU_BLOCK_TOKENS}, CHOSEN)
