"""Checks a job's required keys, and derives its model, hardware and the counts that scale with the cluster.

`max_count` in `heterogeneous_rollout.instances` becomes as many replicas as fit beside the trainer. `train_gpus:
{at_least: N}` becomes the GPUs that the replicas leave free.
"""

import difflib
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from math import lcm, prod
from pathlib import Path
from typing import Any, Final

from libra.config import this_machine
from libra.config.launchers import abilities_of
from libra.config.model_files import locate_model, model_folder
from libra.config.reading.short_keys import short_key_errors
from libra.config.schema import ExperimentConfig, InstanceConfig
from libra.config.unchecked import origin_at
from libra.core.errors import UserError, all_of
from libra.core.findings import Finding
from libra.cost.hardware import (
    Model,
    catalogue,
    catalogue_name,
    catalogue_name_of_hub_id,
    find_gpu,
    find_model,
)
from libra.cost.model_config import is_hub_id
from libra.job.choices import CHOSEN, KEPT_DEFAULT
from libra.job.deriving.table import missing_for_table, table_of
from libra.job.spec import InstanceSpec, Spec

_EXAMPLES: Final = {
    "workload": "{kind: preset, preset: dapo_math}",
    "model_arch_config": "Qwen3-8B",
    "hardware_config": "H100",
    "cluster": "{num_nodes: 1, gpus_per_node: 8}",
}
_CPU_BLOCK_TOKENS: Final = 32
_RACK_NODE_GPUS: Final = 4
"""The GPUs in a node of a rack that NVLink joins, such as a GB200 NVL72."""

SIMULATED_MODEL: Final = "model_arch_config"
_TRAINED: Final = "executor.model_path"


def require_inputs(spec: Spec) -> None:
    """Raise one UserError that lists every missing required key, such as the workload or the model."""
    if not (errors := list(_missing(spec))):
        return
    with suppress(UserError):  # An unreadable table is reported once the other inputs are there.
        errors += missing_for_table(spec, table) if (table := table_of(spec)) else ()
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
    """Default the GPU type and cluster size to this machine's GPUs, or to its CPU if it has no GPU."""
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


def expand_max_counts(spec: Spec) -> None:
    """Turn each replica group's `max_count` into a count, and give an `at_least` trainer the remaining GPUs.

    Earlier groups get GPUs first. Each group keeps at least one replica, so that the job's checks reject a cluster
    that is too small.
    """
    experiment, rollout = spec.experiment, spec.experiment.heterogeneous_rollout
    entries = [each for each in rollout.instances or () if isinstance(each, InstanceSpec)]
    free_gpus = spec.cluster.num_gpus - (0 if experiment.colocate else spec.train_gpus or 0)
    free_gpus -= sum(each.tp * each.dp * each.counted().count for each in entries if not each.max_count)
    counted: list[InstanceConfig] = []
    for entry in entries:
        count = 0
        if entry.max_count:
            count = max(1, min(entry.max_count, free_gpus // (entry.tp * entry.dp)))
            free_gpus -= count * entry.tp * entry.dp
        counted.append(entry.counted(count))
    if counted:
        rollout.instances = tuple(counted)
    if isinstance(experiment.train_gpus, dict):
        least = experiment.train_gpus["at_least"]
        experiment.train_gpus = _grown_trainer(spec, least, free_gpus) if counted else least


def _grown_trainer(spec: Spec, least: int, free_gpus: int) -> int:
    """Return the trainer's size after it has taken as many free GPUs as its layout allows."""
    trainer, planner = spec.experiment.trainer, spec.experiment.global_resource_planner
    is_pinned = (
        planner.force_train_gpus or planner.fixed_train_gpus or planner.runtime_training_pool_target_gpus
    )
    if trainer.train_dp_size or is_pinned or spec.experiment.colocate:
        return least
    sizes = (trainer.train_tp_size, trainer.train_pp_size, trainer.train_cp_size)
    unit = lcm(least, prod(max(1, size or 1) for size in sizes))
    return max(least, (least + free_gpus) // unit * unit)


def trained_folder(spec: Spec) -> Path | None:
    """Return the folder of `executor.model_path`, or None if it is unset, or an uncached or catalogue hub id."""
    name, base = spec.executor.model_path, spec.document.folder_of(("executor", "model_path"))
    return model_folder(name, base) if name else None


def derive_model(spec: Spec) -> None:
    """Default the simulated model (`model_arch_config`) to the trained one, or check that the two match.

    A CPU job may simulate a different model, because only one tiny model has a CPU cost model.

    Raises:
        UserError: If the trained model cannot be read, or the job names a different one to simulate.
    """
    given = spec.experiment.model_arch_config
    if given is None:
        spec.assign(SIMULATED_MODEL, _located_trained_model(spec), origin_at(spec.document, _TRAINED))
        return
    is_kept = origin_at(spec.document, SIMULATED_MODEL) == KEPT_DEFAULT
    if not (spec.is_on_cpu or is_kept) and (problem := other_model(spec)):
        raise spec.error(SIMULATED_MODEL, problem)


def _located_trained_model(spec: Spec) -> str | dict[str, Any]:
    """Return the value of `model_arch_config` for the trained model, approximating an unknown family."""
    name, base = spec.executor.model_path or "", spec.document.folder_of(("executor", "model_path"))
    reference = name if is_hub_id(name, base) else str(trained_folder(spec))
    try:
        located = locate_model(reference, base)
        return (
            located
            if located == catalogue_name_of_hub_id(name)
            else catalogue_name(find_model(located)) or located
        )
    except UserError as error:
        with suppress(UserError):
            located = locate_model({"base": reference, "approximate": True}, base)
            find_model(located)
            return located
        if "/" not in name and not (base / name).exists() and (hub_id := _closest_hub_id(name)):
            problem = f"{name!r} is neither a folder nor a hub id. Did you mean {hub_id!r}?"
            raise spec.error(_TRAINED, problem) from None
        remark = f" (as {SIMULATED_MODEL}, which names the model to simulate)"
        raise UserError((error, remark), place=origin_at(spec.document, _TRAINED), key=_TRAINED) from None


def _closest_hub_id(name: str) -> str | None:
    """Return the hub id of the catalogue model whose name is most similar to `name`, or None if none is close."""
    hub_ids = {
        model.lower(): found[0]
        for model, entry in catalogue("models").items()
        if (found := re.search(r"[\w.-]+/[\w.-]+", entry["source"]))
        and catalogue_name_of_hub_id(found[0]) == model
    }
    close = difflib.get_close_matches(name.lower(), hub_ids, n=1, cutoff=0.8)
    return hub_ids[close[0]] if close else None


def other_model(spec: Spec) -> str:
    """Return an error message if the simulated model is not the trained model, or "".

    A trained model that is neither local nor in the catalogue is assumed to match. A real run checks its files later.
    """
    name, simulated = spec.executor.model_path, spec.experiment.model_arch_config
    path = name and str(trained_folder(spec) or catalogue_name_of_hub_id(name) or "")
    with suppress(UserError):
        if path and simulated is not None:
            return model_mismatch(simulated, find_model(path), path)
    return ""


def model_mismatch(simulated: str | Mapping[str, Any], trained: Model, path: str) -> str:
    """Return an error message if the simulated and trained models differ in architecture, or ""."""
    model = find_model(simulated)
    if model.same_shape(replace(trained, weight_dtype=model.weight_dtype, kv_dtype=model.kv_dtype)):
        return ""
    return (
        f"{simulated if isinstance(simulated, str) else model.name}, but {_TRAINED} is another model; "
        f"leave it out, or set it to {catalogue_name(trained) or path}"
    )


def model_warnings(experiment: ExperimentConfig) -> list[Finding]:
    """Return caveats about the cost model's accuracy for this experiment's model and speculative decoding."""
    model = experiment.model
    found = model.caveats(experiment.heterogeneous_rollout.max_model_len)
    if (speculation := experiment.heterogeneous_rollout.engine.speculation).enabled:
        found.append(speculation.caveat())
    return [Finding.warning("cost_model", each) for each in found]
