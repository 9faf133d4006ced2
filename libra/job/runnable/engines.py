"""Checks that vLLM can start a job's replicas, and that external engines support its settings.

vLLM would report too small a KV cache or shared memory only after loading and compiling the model. A requirement
that no engine could meet is an error. One that fails only by the cost model's estimate is a warning.
"""

import re
from collections.abc import Iterable, Sequence
from typing import Final

from libra.config.engine_layouts import block_tokens
from libra.config.executor.block import EnginesConfig
from libra.config.launchers import abilities_of
from libra.config.schema import EngineConfig, ExperimentConfig
from libra.core.errors import Key, UserError
from libra.core.ids import ReplicaId
from libra.core.layouts import layout_name
from libra.cost.hardware import GIB, Model, find_gpu, kv_capacity_tokens, shares_kv_heads
from libra.cost.serving.kv_cache import CacheGroups
from libra.cost.transitions import share_beside_trainer
from libra.job.resolved import Resolved
from libra.job.runnable.fast_rollouts import as_served
from libra.job.runnable.vllm import Device, Installed, flag_name, has_own_worker_extension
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

_ENGINE = "heterogeneous_rollout.engine"

_CONTEXT_GIB: Final = 0.25
"""A lower bound on the GPU memory that a CUDA context uses.

vLLM's `request_memory` compares the requested fraction with the memory that is free once CUDA has started.
"""
_ENGINE_QUEUES_MIB: Final = 184
_WORKER_QUEUE_MIB: Final = 240
"""The /dev/shm space that a multi-worker engine maps per worker (vLLM's `shm_broadcast.py`)."""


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


def check_data_parallel(resolved: Resolved) -> None:
    """Raise UserError if the job combines data-parallel attention with an unsupported setting."""
    if resolved.experiment.heterogeneous_rollout.attention_dp and (found := dp_obstacle(resolved)):
        raise found


def check_rank_seeds(resolved: Resolved, installed: Installed | None) -> None:
    """Raise UserError if an engine's DP ranks would sample identically because they share a seed.

    Libra cannot seed the ranks separately if the user's worker extension replaces its own.
    """
    executor = resolved.executor
    is_unseeded = resolved.experiment.heterogeneous_rollout.attention_dp and not executor.sampling.seeded
    if (
        is_unseeded
        and installed
        and installed.is_before(0, 32)
        and has_own_worker_extension(executor.engines)
    ):
        raise UserError(
            f"false, but vLLM {installed.version} gives all ranks of an engine one seed, and your "
            "--worker-extension-cls replaces Libra's remedy",
            key="executor.sampling.seeded",
            fix="set true, or use vLLM 0.32 or later",
        )


def dp_obstacle(resolved: Resolved) -> UserError | None:
    """Return the error that prevents this job from running with data-parallel attention, or None."""
    experiment = resolved.experiment
    engine = experiment.heterogeneous_rollout.engine
    simulated_only = {
        f"{_ENGINE}.speculation.enabled": engine.speculation.enabled,
        f"{_ENGINE}.num_redundant_experts": engine.num_redundant_experts > 0,
        "trainer.lora": experiment.trainer.lora is not None,
    }
    for key, is_set in simulated_only.items():
        if is_set:
            return UserError("is simulated only on engines with dp", key=key, fix="leave out one of the two")
    if not abilities_of(resolved.executor.launcher).starts_engines:
        return UserError(
            "static, but Libra must start engines with dp itself",
            key="executor.launcher",
            fix="set local or slurm",
        )
    return None


def check_caches(
    experiment: ExperimentConfig, engines: EnginesConfig, model: Model, shares: Iterable[tuple[int, float]]
) -> list[str]:
    """Check that each GPU engine would have enough KV cache to start, and return warnings.

    Args:
        shares: The TP size and GPU memory fraction of each engine.

    Raises:
        UserError: If an engine certainly could not start.
    """
    gpu, warnings = find_gpu(experiment.hardware_config), list[str]()
    for tp, share in sorted(set(shares)):
        if (1 - share) * gpu.memory_gib < _CONTEXT_GIB:
            raise UserError(
                f"{share:g}, but vLLM refuses more than is free once CUDA has started; set it to 0.95 or less",
                key="heterogeneous_rollout.gpu_memory_utilization",
            )
        most_bytes = engines.kv_cache_memory_bytes or share * gpu.memory_gib * GIB - model.served_bytes(tp)
        likely_bytes = engines.kv_cache_memory_bytes or most_bytes - gpu.engine_workspace_gib * GIB
        if not (problem := _shortage(experiment, model, tp, likely_bytes)):
            continue
        # The user's arguments may resize the cache or disable CUDA graphs, and sliding windows need less than
        # modeled.
        is_known = not (engines.extra_args or any(layer.mixer.window for layer in model.layers))
        if is_known and _shortage(experiment, model, tp, most_bytes):
            raise UserError(problem)
        warnings.append(problem)
    return warnings


def _shortage(experiment: ExperimentConfig, model: Model, tp: int, cache_bytes: float) -> str:
    rollout = experiment.heterogeneous_rollout
    dp = model.dp_of(tp)
    tokens = max(0, int(cache_bytes / dp - model.state_bytes(tp)) // model.kv_bytes_per_token(tp))
    engine = f"{'a rank of ' * (dp > 1)}an engine of {layout_name(tp, dp)}"
    if tokens < rollout.max_model_len:
        return (
            f"heterogeneous_rollout.max_model_len: {rollout.max_model_len:,}, but the cache of {engine} "
            f"holds about {tokens:,} tokens, and vLLM needs room for one whole sequence; lower it, or use a larger tp"
        )
    blocks = state_blocks(model, tp, cache_bytes, rollout.engine)
    if blocks is not None and blocks < rollout.engine.max_num_seqs:
        return (
            f"heterogeneous_rollout.engine.max_num_seqs: {rollout.engine.max_num_seqs}, but vLLM needs a cache block "
            f"for each sequence of a model with recurrent layers, and {engine} has about {blocks}; set "
            f"it to {max(1, blocks // 2)}, or use a larger tp"
        )
    return ""


def check_shared_memory(installed: Installed, sizes: Sequence[int], node: str, free_mib: float) -> list[str]:
    """Return a warning if a node's /dev/shm is too small for engines of the given TP sizes.

    A shortage is usually harmless, because vLLM's message queues are sparse files that seldom fill up. Raises
    UserError if vLLM itself would not start with so little space.
    """
    mapped_mib = sum(_ENGINE_QUEUES_MIB + tp * _WORKER_QUEUE_MIB for tp in sizes if tp > 1)
    if free_mib >= mapped_mib:
        return []
    found = (
        f"/dev/shm of {node} has {free_mib:,.0f} MiB free, and its engines of TP above 1 map {mapped_mib:,} MiB; "
        f"enlarge it (in Docker, --shm-size={-(-mapped_mib // 1024)}g), or use tp 1"
    )
    if installed.checks_shared_memory and free_mib <= _WORKER_QUEUE_MIB:
        raise UserError(found)
    return [found]


def state_blocks(model: Model, tp: int, cache_bytes: float, engine: EngineConfig) -> int | None:
    """Return how many cache blocks a rank has for a model with recurrent layers.

    With CUDA graphs, vLLM does not start such a model unless it has at least `max_num_seqs` blocks. For other
    models or in eager mode, there is no such limit, and the result is None. The count follows vLLM's
    `_align_hybrid_block_size` and `_get_kv_cache_groups_uniform_page_size` (0.26 to 0.36).

    Args:
        cache_bytes: The cache size per GPU.
    """
    if engine.enforce_eager or not any(
        layer.mixer.recurrent_bytes(model.rank_tp(tp)) for layer, _ in model.kinds
    ):
        return None
    if engine.num_gpu_blocks_override:
        return engine.num_gpu_blocks_override
    block_bytes = block_tokens(model, tp, engine.block_size) * CacheGroups(model, tp).block_token_bytes
    return max(0, int(cache_bytes // block_bytes))
