"""Checks that vLLM supports a job's speculative decoding and FP8 rollouts."""

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final, Literal

from libra.config.executor.block import ExecutorConfig
from libra.config.model_files import draft_problem
from libra.config.schema import ExperimentConfig
from libra.core.errors import UserError
from libra.cost.hardware import Model, find_gpu
from libra.cost.layers import Layer
from libra.cost.serving.sources import FUSED_WITH
from libra.cost.serving.speculation import KEY, SpeculationConfig
from libra.job.runnable.vllm import (
    FP8_WEIGHTS,
    SPECULATIVE_FLAG,
    VLLM_RANGE,
    Device,
    Installed,
    has_own_worker_extension,
)

_EXTRA_ARGS: Final = "executor.engines.extra_args"
_FULL_SUPPORT_VERSION: Final = (0, 32)
"""The first vLLM release with full speculative decoding support. Every method can vary its draft length by
batch size on a GPU, and drafted tokens after a stop string are discarded.
"""
_INEXACT: Final = re.compile(
    r"""rejection.sample.method["':= ]+(?!standard|block)(\w+)|(synthetic).acceptance"""
)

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


def proposer_of(installed: Installed) -> Literal["ngram", "ngram_gpu"]:
    """Return the n-gram speculative decoding method to use with this vLLM build.

    Only this method behaves as the simulator models it.
    """
    return "ngram_gpu" if drafts_fully(installed) and installed.device is Device.CUDA else "ngram"


def drafts_fully(installed: Installed) -> bool:
    """Return whether this vLLM has all the speculative decoding features that Libra uses.

    An unknown version is assumed to have them.
    """
    return (installed.release or _FULL_SUPPORT_VERSION) >= _FULL_SUPPORT_VERSION


def check_speculation(
    experiment: ExperimentConfig, config: ExecutorConfig, installed: Installed | None, stop: Sequence[str]
) -> None:
    """Raise UserError if the speculative decoding settings are unsupported or would bias sampling.

    Args:
        installed: None for external engines.
        stop: The strings that end a turn.
    """
    speculation = experiment.heterogeneous_rollout.engine.speculation
    extra_args = [arg.replace("_", "-") for arg in config.engines.extra_args]
    if inexact := _INEXACT.search(" ".join(extra_args)):
        raise UserError(
            f"{inexact[1] or inexact[2]} rejection sampling accepts tokens that the policy did not sample, so "
            f"the gradient would be wrong; leave it out, and use {KEY}",
            key=_EXTRA_ARGS,
        )
    if not speculation.enabled:
        return
    if installed is None:
        raise UserError(
            "Libra does not start these engines; set it to false, and give them --speculative-config yourself",
            key=f"{KEY}.enabled",
        )
    for arg in extra_args:
        if SPECULATIVE_FLAG.match(arg):
            raise UserError(f"{re.split('[=. ]', arg)[0]} is set by {KEY}; leave it out", key=_EXTRA_ARGS)
    vllm = f"{installed.package} {installed.version}".strip()
    offered = proposer_of(installed)
    if speculation.is_trained and has_own_worker_extension(config.engines):
        raise UserError(
            f"--worker-extension-cls replaces the extension that keeps the {speculation.method} draft while an "
            "engine sleeps; leave it out",
            key=_EXTRA_ARGS,
        )
    if not speculation.is_trained and speculation.method != offered:
        lacks = (
            "drafts n-grams on the GPU only"
            if offered == "ngram_gpu"
            else "cannot draft by batch size on a GPU"
        )
        raise UserError(f"{speculation.method}, but {vllm} {lacks}; set {offered}", key=f"{KEY}.method")
    if speculation.method == "ngram" and "--async-scheduling" in extra_args:
        raise UserError(
            f"--async-scheduling does not work with {KEY}.method: ngram; leave it out", key=_EXTRA_ARGS
        )
    if not drafts_fully(installed) and (stop or config.trainer.routing_replay):
        cause = (
            f"keeps drafted tokens after the stop string {stop[0]!r}, which would be trained on"
            if stop
            else "is not known to return the right experts of drafted tokens for routing_replay"
        )
        raise UserError(f"{vllm} {cause}; use vLLM 0.32 or later, or set it to false", key=f"{KEY}.enabled")
    if speculation.group_drafts:
        _check_group_drafts(config, installed)


def _check_group_drafts(config: ExecutorConfig, installed: Installed) -> None:
    # Simulations and `check --plan-only` do not know the vLLM version, so only a real launch can reject it.
    if installed.version and not (installed.is_tested and drafts_fully(installed)):
        versions = " to ".join(f"{major}.{minor}" for major, minor in (_FULL_SUPPORT_VERSION, VLLM_RANGE[1]))
        raise UserError(
            f"extends the proposers of vLLM {versions}, but this is {installed.package} {installed.version}; "
            "use one of those, or set it to false",
            key=f"{KEY}.group_drafts",
        )
    if has_own_worker_extension(config.engines):
        raise UserError(
            f"--worker-extension-cls replaces the extension that {KEY}.group_drafts needs; leave it out, or "
            "set that to false",
            key=_EXTRA_ARGS,
        )


def check_draft_model(
    speculation: SpeculationConfig, model: Model, max_model_len: int, *, on_paper: bool
) -> None:
    """Raise UserError if EAGLE-3 is enabled but its draft model is missing or does not match the model.

    Args:
        on_paper: Accept a nonexistent draft folder, since it may be on another machine.
    """
    if not (speculation.enabled and speculation.method == "eagle3"):
        return
    if not speculation.draft_model:
        raise UserError(
            "is missing; name the folder of an EAGLE-3 draft of this model", key=f"{KEY}.draft_model"
        )
    draft = Path(speculation.draft_model)
    if (draft.exists() or not on_paper) and (problem := draft_problem(draft, model, max_model_len)):
        raise UserError(problem, key=f"{KEY}.draft_model")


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
