"""Checks that vLLM can start a job's replicas, and that external engines support its settings."""

import re
from collections.abc import Iterable

from libra.config.launchers import abilities_of
from libra.core.error_parts import Key
from libra.core.errors import UserError
from libra.core.ids import ReplicaId
from libra.core.layouts import layout_name
from libra.cost.colocation import share_beside_trainer
from libra.cost.hardware import Model, find_gpu, kv_capacity_tokens, shares_kv_heads
from libra.job.resolved import Resolved
from libra.job.runnable.caches import check_caches
from libra.job.runnable.fp8 import as_served
from libra.job.runnable.vllm import Device, Installed, flag_name
from libra.planner.placement import first_fit, train_gpus_at_start

_INSTANCES = "heterogeneous_rollout.instances"
_SIZE_FLAGS = {
    "--tensor-parallel-size -tp --data-parallel-size -dp --data-parallel-size-local -dpl": _INSTANCES,
    "--pipeline-parallel-size -pp --prefill-context-parallel-size -pcp --nnodes -n": _INSTANCES,
    "--max-model-len": "heterogeneous_rollout.max_model_len",
    "--gpu-memory-utilization": "heterogeneous_rollout.gpu_memory_utilization",
    "--max-num-seqs": "heterogeneous_rollout.engine.max_num_seqs",
    "--max-num-batched-tokens": "heterogeneous_rollout.engine.max_num_batched_tokens",
    "--block-size": "heterogeneous_rollout.engine.block_size",
}
"""The vLLM flags that size an engine, mapped to the Libra config keys to use instead."""


def check_engine_tp(sizes: Iterable[int], model: Model) -> None:
    """Raise UserError for a TP size that vLLM cannot start with this model's KV heads or experts."""
    for tp in sorted(set(sizes)):
        # The trained model may differ from the one used for cost estimates.
        if model.dp_of(tp) > 1 and not model.num_experts:
            raise UserError(f"dp needs a MoE model, and {model.name} is dense; leave it out", key=_INSTANCES)
        if not shares_kv_heads(model, tp):
            raise UserError(
                f"tp {model.rank_tp(tp)} is incompatible with the {model.num_kv_heads} KV heads of {model.name}; "
                "use a divisor",
                key=_INSTANCES,
            )


def check_nodes(resolved: Resolved) -> None:
    """Raise UserError if a replica spans nodes, which only the simulator supports.

    For a training job on a multi-node launcher, also raise it if the replicas and trainer cannot be packed
    onto the nodes.
    """
    experiment = resolved.experiment
    sizes = experiment.heterogeneous_rollout.tp_list()
    per_node = experiment.cluster.gpus_per_node
    if max(sizes) > per_node:
        widest = layout_name(max(sizes), experiment.model.dp_of(max(sizes))).lower()
        raise UserError(
            f"{widest} spans several nodes, which is simulated only; use a divisor of {per_node}",
            key=_INSTANCES,
        )
    if not (experiment.training and abilities_of(resolved.executor.launcher).spans_nodes):
        return
    nodes = first_fit(sizes, per_node)
    replicas = [(ReplicaId(i), tp, nodes[i]) for i, tp in enumerate(sizes)]
    try:
        train_gpus_at_start(
            experiment.train_layout(), experiment.cluster, replicas, colocate=experiment.colocate
        )
    except UserError as error:
        raise UserError((error, "; add a node, or use smaller TP sizes"), key="cluster") from None


def check_launcher(resolved: Resolved) -> None:
    """Raise UserError if a setting conflicts with whether Libra or the user starts the engines."""
    experiment, executor = resolved.experiment, resolved.executor
    if abilities_of(executor.launcher).starts_engines:
        if executor.engines.api_key_variable:
            raise UserError(
                "is for launcher: static, and these engines get the run's own secret; remove it",
                key="executor.engines.api_key_variable",
            )
        return
    if experiment.heterogeneous_rollout.engine.num_gpu_blocks_override:
        raise UserError(
            "Libra does not start these engines; remove it, and give them --num-gpu-blocks-override yourself",
            key="heterogeneous_rollout.engine.num_gpu_blocks_override",
        )
    if experiment.kv_transfer:
        raise UserError(
            "externally started engines cannot copy KV caches; set none, or executor.launcher: local",
            key="heterogeneous_rollout.engine.kv_transfer",
        )
    if experiment.colocate and experiment.hardware_config != "CPU":
        raise UserError(
            "static, but with colocate Libra must start the engines on the trainer's GPUs itself; set local or slurm",
            key="executor.launcher",
        )


def check_extra_sizes(resolved: Resolved) -> None:
    """Raise UserError if `extra_args` has a vLLM sizing flag, such as `--max-model-len`.

    Libra's scheduling and cost model would not know about the changed size.
    """
    for arg in resolved.executor.engines.extra_args:
        given = re.split(r"[=.\s]", arg, maxsplit=1)[0]
        name = flag_name(given)
        # argparse accepts any prefix of a long flag as an abbreviation.
        may_be_cut = name.startswith("--") and len(name) > 2
        for flags, key in _SIZE_FLAGS.items():
            if any(flag.startswith(name) if may_be_cut else flag == name for flag in flags.split()):
                raise UserError(
                    f"{given} is set by the driver",
                    key="executor.engines.extra_args",
                    fix=("leave it out, and use ", Key(key)),
                )


def check_endpoints(resolved: Resolved) -> None:
    """Raise UserError unless there is exactly one endpoint URL per externally started replica."""
    endpoints = resolved.executor.engines.endpoints
    replicas = resolved.experiment.heterogeneous_rollout.tp_list()
    if len(endpoints) != len(replicas):
        raise UserError(
            f"{len(endpoints)} addresses for {len(replicas)} replicas of {_INSTANCES}; give one each",
            key="executor.engines.endpoints",
        )


def check_recurrent_layers(resolved: Resolved, model: Model, installed: Installed) -> None:
    """Raise UserError if vLLM cannot run the model's recurrent layers in the engines' dtype."""
    dtype = resolved.executor.engines.dtype
    is_recurrent = any(layer.mixer.kind == "linear" for layer in model.layers)
    if is_recurrent and installed.device is Device.CPU and dtype != "bfloat16":
        raise UserError(
            f"{dtype}, but on a CPU vLLM runs recurrent layers only in bfloat16; set that",
            key="executor.engines.dtype",
        )


def check_weights_fit(resolved: Resolved, model: Model) -> None:
    """Raise UserError unless the trained model's weights fit on the engines' GPUs.

    The trained model may be larger than the one used for cost estimates.
    """
    experiment = resolved.experiment
    rollout = experiment.heterogeneous_rollout
    gpu = find_gpu(experiment.hardware_config)
    try:
        for tp in sorted(set(rollout.tp_list())):
            kv_capacity_tokens(gpu, as_served(model, experiment), tp, rollout.gpu_memory_utilization)
    except UserError as error:
        raise UserError(error, key="executor.model_path") from None


def check_cache_room(resolved: Resolved, model: Model) -> None:
    """Raise UserError if a GPU engine would have too little KV cache for vLLM to start.

    The check accounts for the memory of a colocated trainer.
    """
    experiment = resolved.experiment
    rollout = experiment.heterogeneous_rollout
    alone = shared = rollout.gpu_memory_utilization
    colocation = experiment.colocation_cost()
    # If engines pause, the memory plan has already sized their cache.
    if colocation and not colocation.pauses:
        memory_gib = find_gpu(experiment.hardware_config).memory_gib
        shared = share_beside_trainer(alone, memory_gib, colocation.resident_gib)
    dedicated = experiment.dedicated_replicas
    shares = [(tp, alone if i in dedicated else shared) for i, tp in enumerate(rollout.tp_list())]
    check_caches(experiment, resolved.executor.engines, as_served(model, experiment), shares)
