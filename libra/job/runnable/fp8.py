"""Checks that a run can generate rollouts in FP8 while training in higher precision."""

import re
from collections import Counter
from dataclasses import replace
from typing import Final

from libra.config.executor.block import ExecutorConfig
from libra.config.schema import ExperimentConfig
from libra.core.errors import UserError
from libra.cost.hardware import Model, find_gpu
from libra.cost.layers import Layer
from libra.cost.serving.adapter import FUSED_WITH
from libra.job.runnable.vllm import FP8_WEIGHTS, Device, Installed

MAX_FP8_PROBE_ERROR: Final = 1.0
"""The largest mean gap between engine and trainer log-probs that FP8 rounding can explain.

It applies to the probe after a weight sync. docs/reference/engines.md has the measurements.
"""
_QUANTIZATION_FLAG: Final = re.compile(
    r"(?:^| )(-q|--quantization|--kv.cache.dtype)[ =](?!auto|bfloat16|None)"
)
_MOE_FLAG: Final = re.compile("--moe.backend|--kernel.config")
_ALIGNMENT: Final = 16
_UNSHARDED_OUTPUTS: Final = ("o_proj", "out_proj", "down_proj", "q_a_proj", "kv_a_proj_with_mqa")
"""The weight matrices whose output dimension is not sharded by tensor parallelism."""


def fp8_keys(experiment: ExperimentConfig) -> list[str]:
    """Return the engine config keys that are set to `fp8`."""
    engine = experiment.heterogeneous_rollout.engine
    names = (name for name in ("kv_cache_dtype", "quantization") if getattr(engine, name) == "fp8")
    return [f"heterogeneous_rollout.engine.{name}" for name in names]


def as_served(model: Model, experiment: ExperimentConfig) -> Model:
    """Return the model description with the engines' weight dtype, KV dtype and attention DP layout."""
    engine = experiment.heterogeneous_rollout.engine
    weights, cache = (
        "fp8" if each == "fp8" else "bf16" for each in (engine.quantization, engine.kv_cache_dtype)
    )
    ranks = experiment.heterogeneous_rollout.attention_dp
    return replace(model, weight_dtype=weights, kv_dtype=cache, attention_dp=ranks)


def check_fp8(experiment: ExperimentConfig, config: ExecutorConfig, installed: Installed | None) -> None:
    """Raise UserError if the config asks for FP8 rollouts that cannot be used.

    The engines must support FP8, and the loss must correct for their rounding with importance weights.

    Args:
        installed: The vLLM installation, or None for external engines.
    """
    for key in fp8_keys(experiment):
        if problem := why_no_fp8(experiment, config, installed, key):
            raise UserError(f"fp8, but {problem}", key=key)


def why_no_fp8(
    experiment: ExperimentConfig, config: ExecutorConfig, installed: Installed | None, key: str
) -> str:
    """Return why the engine setting `key` cannot be `fp8` and how to fix it, or "" if it can."""
    return _importance_weight_problem(config) or _support_problem(experiment, config, installed, key)


def _quantizes_on_gpu(experiment: ExperimentConfig, installed: Installed) -> bool:
    return experiment.heterogeneous_rollout.engine.quantization == "fp8" and installed.device is Device.CUDA


def expert_flags(
    experiment: ExperimentConfig, config: ExecutorConfig, installed: Installed | None, model: Model
) -> tuple[str, ...]:
    """Return the vLLM flags that keep the CUDA graphs of FP8 MoE layers valid across weight syncs.

    Before vLLM 0.34, each reload reallocates tensors of the CUTLASS experts, whose addresses the graphs have
    captured. No flags are returned if the user has chosen a MoE backend.
    """
    if installed is None or not (_quantizes_on_gpu(experiment, installed) and installed.is_before(0, 34)):
        return ()
    has_experts = any(layer.ffn.num_experts for layer, _ in model.kinds)
    is_chosen = any(map(_MOE_FLAG.match, config.engines.extra_args))
    return ("--moe-backend", "triton") if has_experts and not is_chosen else ()


def check_widths(experiment: ExperimentConfig, installed: Installed | None, model: Model) -> None:
    """Raise UserError if an FP8 weight matrix needs padding, which fails to load before vLLM 0.33."""
    if installed is None or not (_quantizes_on_gpu(experiment, installed) and installed.is_before(0, 33)):
        return
    sizes = {
        *experiment.heterogeneous_rollout.tp_list(),
        *experiment.global_resource_planner.force_rollout_tp_list,
    }
    for tp in sorted(map(as_served(model, experiment).rank_tp, sizes)):
        widths = (each for layer, _ in model.kinds for each in _outputs_of_rank(layer, tp).items())
        for name, width in widths:
            if width % _ALIGNMENT:
                raise UserError(
                    f"fp8, but at TP {tp} a rank has {width} outputs in the product with {name}, and vllm "
                    f"{installed.version} needs a multiple of {_ALIGNMENT}; "
                    f"{'use a smaller tp, ' * (tp > 1)}leave it out, or use vLLM 0.33 or later",
                    key="heterogeneous_rollout.engine.quantization",
                )


def _outputs_of_rank(layer: Layer, tp: int) -> Counter[str]:
    """Return the output width of each of a layer's matmuls on one TP rank, by matrix name.

    Fused matrices are added up under the first one's name.
    """
    outputs = Counter[str]()
    for each in (*layer.mixer.projections, *layer.ffn.projections):
        parts = min(tp, layer.mixer.kv_heads) if each.name in ("k_proj", "v_proj") else tp
        outputs[FUSED_WITH.get(each.name, each.name)] += each.outputs // (
            1 if each.name in _UNSHARDED_OUTPUTS else parts
        )
    return outputs


def rounding_warnings(config: ExecutorConfig) -> list[str]:
    """Warn if `extra_args` enables quantization, bypassing Libra's FP8 checks and cost model."""
    if not (flag := _QUANTIZATION_FLAG.search(" ".join(config.engines.extra_args))):
        return []
    problem = _importance_weight_problem(config) or "Libra neither models it nor allows for its rounding"
    return [
        f"executor.engines.extra_args has {flag[1]}, but {problem}. For FP8, use quantization and kv_cache_dtype "
        "under heterogeneous_rollout.engine"
    ]


def _importance_weight_problem(config: ExecutorConfig) -> str:
    grpo = config.trainer.grpo
    if grpo.recompute_logprobs and grpo.importance_cap is not None:
        return ""
    fix = (
        "importance_cap a number"
        if grpo.recompute_logprobs
        else "recompute_logprobs: true and an importance_cap"
    )
    fix = f"give executor.trainer.grpo {fix}"
    if config.sampling.is_truncated:
        keys = " and ".join(config.sampling.truncating)
        fix = f"leave FP8 out, or leave out {keys}, under which there are no such weights, and {fix}"
    return f"no importance weights correct for the engines' rounding; {fix}"


def _support_problem(
    experiment: ExperimentConfig, config: ExecutorConfig, installed: Installed | None, key: str
) -> str:
    if installed is None:
        return "Libra does not start these engines; leave it out, or set executor.launcher: local"
    vllm = f"{installed.package} {installed.version}".strip()
    on_cpu = installed.device is Device.CPU
    if on_cpu and key.endswith("kv_cache_dtype"):
        return f"Libra keeps a cache in FP8 only on GPUs, and this is {vllm}; leave it out"
    if not on_cpu and not (gpu := find_gpu(experiment.hardware_config)).peak_fp8_flops:
        return f"{gpu.name} has no FP8 units; leave it out, or correct hardware_config"
    if config.engines.dtype == "float32":
        return (
            "executor.engines.dtype is float32, which vLLM's FP8 kernels do not take; set bfloat16 there, and as "
            "executor.trainer.dtype"
        )
    if key.endswith("quantization") and installed.lacks_fp8_weights:
        return f"{vllm} has no --quantization {FP8_WEIGHTS}; leave it out, or use a supported vLLM"
    return ""
