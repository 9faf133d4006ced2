"""Parsing and editing of NeMo RL configs.

Keys and defaults follow `grpo_math_1B.yaml` at v0.7.0.
"""

import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from libra.core.errors import UserError
from libra.frameworks import dialect
from libra.frameworks import job as jobs
from libra.frameworks.graphs import graph_changes, with_graphs
from libra.frameworks.job import (
    Algorithm,
    Deployment,
    Engines,
    Job,
    Mode,
    Trainer,
    Turns,
    coefficient,
    is_true,
)
from libra.frameworks.settings import Changes, Release, Settings, holding
from libra.frameworks.unmodelled import Topic

NAME: str = "nemo_rl"
MODEL_KEY: str = "policy.model_name"
CLUSTER_KEYS: tuple[str, str] = ("cluster.num_nodes", "cluster.gpus_per_node")
NOT_MODELLED: dict[Topic, str] = {
    Topic.REWARD_MODEL: r"^env\.reward_model\.enabled=",
    Topic.VALIDATION: r"^grpo\.val_period=",
    Topic.CHECKPOINTS: r"^checkpointing\.enabled=",
    Topic.SPECULATIVE_DECODING: r"speculative_config\.",
    Topic.MTP: r"mtp_num_layers=",
    Topic.DEEPEP: r"moe_enable_deepep=",
    Topic.PASS_OFFLOADING: r"dtensor_cfg\.cpu_offload=",
    Topic.QUANTISED_TRAINING: r"^policy\.quant_cfg",
    Topic.ROUTING_REPLAY: r"router_replay\.enabled=",
    Topic.SINGLE_CONTROLLER: r"^async_rl\.",
    Topic.OTHER_TRANSPORT: r"refit_transport=",
    Topic.DATA_PLANE: r"^data_plane\.enabled=",
    Topic.ENGINE_OPTIONS: r"^policy\.generation\.(vllm_kwargs|\w+_cfg|mcore_generation_config)\.",
    Topic.OVERLAP_OPTIONS: r"^policy\.(megatron|dtensor)_cfg\.|^policy\.(logprob_|offload_|refit_)",
}
DIALECT: dialect.Dialect = dialect.Dialect(
    title="NeMo RL",
    profile="nemo_rl",
    program=r"(.*/)?run_\w*grpo\w*\.py",
    yaml_mark=r"grpo\..*|(.*/)?grpo_math_1B\.yaml",
    config_keys=("--config",),
    own_configs=r"(.*/)?grpo_math_1B\.yaml",
    inherits=True,
    harmless=r"^(logger|checkpointing|data|env|loss_fn|data_plane)\.|_override_$|^grpo\.(val_|max_val|seed|normalize|"
    r"use_leave|overlong|reward_(shaping|scaling)|max_num_epochs|adv_estimator|async_grpo|seq_logprob|batch_mult|"
    r"dynamic_sampling_max|calculate_adv|skip_ref|advantage_clip)|^policy\.(tokenizer|optimizer|scheduler|max_grad|"
    r"precision|hf_config|make_sequence|dynamic_batching|sequence_packing|generation_batch_size|draft\.)|"
    r"^policy\.generation\.(top_|stop_|colocated|port_)|^cluster\.master",
    sizes={
        "grpo.num_prompts_per_step": dialect.BATCH,
        "grpo.num_generations_per_prompt": dialect.SAMPLES,
    },
    metrics=dialect.Metrics(
        {
            "step_s": ("total_step_time",),
            "generation_s": ("generation",),
            "response_tokens": ("mean_gen_tokens_per_sample", "mean_generation_length"),
            "prompt_tokens": ("mean_prompt_length",),
            "truncated_share": ("truncation_rate",),
            "turns": ("avg_turns_per_sample",),
            "rounds": ("dynamic_sampling_num_gen_batches",),
            "validation_s": ("total_validation_time",),
            "update_s": ("policy_training",),
            "logprob_s": ("policy_and_reference_logprobs",),
            "reward_s": ("reward_calculation",),
            "sync_s": ("prepare_for_generation/total", "weight_sync"),
            "saving_s": ("checkpointing",),
        },
        (("policy_training", "policy_and_reference_logprobs", "training_prep", "logprob_inference_prep"),),
        signs=("•", "\ufffd"),
        line=r"[•\ufffd]() ",
        pair=rf"[•\ufffd] ([\w/ ]+): {dialect.NUMBER}",
        prefixes=("timing/train/", "timing/validation/", "train/"),
    ),
)
_GENERATION: Final = "policy.generation."
_VLLM: Final = f"{_GENERATION}vllm_cfg."
_SPECULATION: Final = f"{_GENERATION}vllm_kwargs.speculative_config."
_POOL: Final = f"{_GENERATION}colocated.resources."
_MEGATRON: Final = "policy.megatron_cfg."
_DTENSOR: Final = "policy.dtensor_cfg."
_ASYNC: Final = "grpo.async_grpo."
_DIVISIBLE: Final = "policy.make_sequence_length_divisible_by"
_MEGATRON_SIZES: Final = {
    "tp": f"{_MEGATRON}tensor_model_parallel_size",
    "pp": f"{_MEGATRON}pipeline_model_parallel_size",
    "cp": f"{_MEGATRON}context_parallel_size",
    "ep": f"{_MEGATRON}expert_model_parallel_size",
}
_DTENSOR_SIZES: Final = {
    "tp": f"{_DTENSOR}tensor_parallel_size",
    "cp": f"{_DTENSOR}context_parallel_size",
    "ep": f"{_DTENSOR}expert_parallel_size",
}
_ENGINE_KEYS: Final = {
    "tp": f"{_VLLM}tensor_parallel_size",
    "memory_share": f"{_VLLM}gpu_memory_utilization",
    "max_num_seqs": f"{_GENERATION}vllm_kwargs.max_num_seqs",
    "eager": f"{_VLLM}enforce_eager",
}
_SGLANG: Final = f"{_GENERATION}sglang_cfg."
_SGLANG_KEYS: Final = {
    "memory_share": f"{_SGLANG}mem_fraction_static",
    "max_num_seqs": f"{_SGLANG}max_running_requests",
}
_NO_ASYNC: Final = (
    "grpo.use_dynamic_sampling",
    "grpo.reward_scaling.enabled",
    "grpo.reward_shaping.enabled",
    "data.use_multiple_dataloader",
)
_OPEN_ENDED_STEPS: Final = 100_000
"""A step limit at least this large means that the epoch count ends the run instead."""


def _backend(settings: Settings) -> str:
    return settings.text(f"{_GENERATION}backend", "vllm")


def _budget_key(settings: Settings) -> str:
    """Return the config key of the micro-batch token budget, or "" if micro-batches count samples."""
    for name, default in (("dynamic_batching", False), ("sequence_packing", True)):
        if settings.flag(f"policy.{name}.enabled", default):
            return f"policy.{name}.train_mb_tokens"
    return ""


def release(settings: Settings, folders: Sequence[Path], version: tuple[int, int] | None) -> Release:
    """Return the only supported NeMo RL release, raising `UserError` if `version` is another."""
    return jobs.only_release("NeMo RL 0.7.0", version)


def read(settings: Settings) -> Job:
    """Parse NeMo RL settings into a job, raising `UserError` if they are invalid."""
    n_samples = settings.count("grpo.num_generations_per_prompt", 16)
    batch_size = settings.count("grpo.num_prompts_per_step", 32) * n_samples
    longest = settings.count("policy.max_total_sequence_length", 512, jobs.MAX_TOKENS)
    steps = settings.count("grpo.max_num_steps", 0, 2**63)
    is_megatron, backend = settings.flag(f"{_MEGATRON}enabled"), _backend(settings)
    micro = settings.count("policy.train_micro_batch_size", 4)
    filters = settings.flag("grpo.use_dynamic_sampling")
    estimator = settings.peek("grpo.adv_estimator.name") or "grpo"
    job = Job(
        model=settings.peek(MODEL_KEY),
        batch_size=batch_size,
        n_samples=n_samples,
        mini_batches=max(1, batch_size // settings.count("policy.train_global_batch_size", 512)),
        max_new_tokens=min(longest, settings.count(f"{_GENERATION}max_new_tokens", longest, jobs.MAX_TOKENS)),
        max_model_len=longest,
        total_steps=steps if steps < _OPEN_ENDED_STEPS else 0,
        gpus_per_node=settings.count("cluster.gpus_per_node", 1, jobs.MAX_GPUS),
        deployment=_deployment(settings, _trainer(settings, is_megatron, longest * micro)),
        fsdp=not is_megatron,
        micro_batch_size=micro,
        fixed=_fixed(settings, is_megatron),
        **jobs.draft_fields(settings, _SPECULATION),
        cost_settings=_cost_settings(settings, is_megatron),
        learning=_learning(settings, is_megatron),
        objective=_objective(settings, estimator),
        assumptions=holding(
            {
                f"{backend} generation is modelled as vLLM": backend != "vllm",
                jobs.PIPELINE_AS_TP: settings.peek(f"{_VLLM}pipeline_parallel_size") not in ("", "1"),
            }
        ),
        algorithm=estimator,
        turns=Turns(settings.own_turns() or settings.count("grpo.max_rollout_turns", 0, 2**63) or 1),
        generated=round(batch_size * settings.number("grpo.batch_multiplier", 1.0)) if filters else 0,
        filters=filters,
        switches={} if _budget_key(settings) else {jobs.DYNAMIC: {"policy.sequence_packing.enabled": "True"}},
    )
    return jobs.checked(job, settings, "grpo.num_prompts_per_step", "cluster.num_nodes")


def _deployment(settings: Settings, trainer: Trainer) -> Deployment:
    colocate = settings.flag(f"{_GENERATION}colocated.enabled", True)
    mode = Mode(colocate)
    if settings.flag(f"{_ASYNC}enabled"):
        bound = settings.count(f"{_ASYNC}max_trajectory_age_steps", 1, jobs.MAX_STALENESS)
        mode = Mode(colocate, bound, settings.flag(f"{_ASYNC}in_flight_weight_updates"))
    per_node = settings.count("cluster.gpus_per_node", 1, jobs.MAX_GPUS)
    train_gpus = rollout_gpus = settings.count("cluster.num_nodes", 1, jobs.MAX_GPUS) * per_node
    if not colocate:
        rollout_gpus = settings.count(f"{_POOL}num_nodes", 1, jobs.MAX_GPUS)
        rollout_gpus *= settings.count(f"{_POOL}gpus_per_node", per_node, jobs.MAX_GPUS)
        if (train_gpus := train_gpus - rollout_gpus) < 1:
            raise settings.error(
                f"{_POOL}num_nodes", "generation takes all GPUs of the cluster; leave some to train"
            )
    engines = with_graphs(_engines(settings, trainer), settings)
    return Deployment(mode, train_gpus, rollout_gpus, trainer, engines)


def _trainer(settings: Settings, is_megatron: bool, default_tokens: int) -> Trainer:
    keys = _MEGATRON_SIZES if is_megatron else _DTENSOR_SIZES
    sizes: dict[str, Any] = {name: settings.parallel_size(key) for name, key in keys.items()}
    granularity = settings.text(f"{_MEGATRON}recompute_granularity", "full") if is_megatron else "full"
    recomputes = settings.flag(f"{_MEGATRON if is_megatron else _DTENSOR}activation_checkpointing")
    key = _budget_key(settings)
    tokens = -(-settings.count(key, default_tokens, 16 * jobs.MAX_TOKENS) // sizes["cp"]) if key else 0
    recompute = jobs.recompute_of(granularity if recomputes else "")
    return Trainer(**sizes, recompute=recompute, tokens_per_gpu=tokens)


def _engines(settings: Settings, trainer: Trainer) -> Engines:
    if (backend := _backend(settings)) == "vllm":
        tp, key = settings.count(_ENGINE_KEYS["tp"], 1, jobs.MAX_GPUS), f"{_VLLM}expert_parallel_size"
        ep = settings.parallel_size(key)
        if ep > 1 and ep % tp:
            raise settings.error(
                key, f"NeMo RL needs a multiple of the engines' TP size, {tp}; give one, or 1"
            )
        dp = max(1, ep // tp)  # NeMo RL uses vLLM's data parallelism to spread experts beyond a TP group.
        return Engines(
            tp * dp * settings.parallel_size(f"{_VLLM}pipeline_parallel_size"),
            settings.number(_ENGINE_KEYS["memory_share"], 0.6, 1),
            settings.count(_ENGINE_KEYS["max_num_seqs"], 1024, 65_536),
            settings.flag(_ENGINE_KEYS["eager"]),
            dp=dp,
        )
    if backend == "megatron":
        return Engines(max(trainer.tp, trainer.ep) * trainer.pp, 0.8, 1024)
    section = f"{_GENERATION}{backend}_cfg."
    names = ("tensor_parallel_size", "tp_size", "gpus_per_server")
    key = next((section + name for name in names if section + name in settings), _ENGINE_KEYS["tp"])
    share = settings.number(_SGLANG_KEYS["memory_share"], 0.7, 1)
    most = settings.count(_SGLANG_KEYS["max_num_seqs"], 1024, 65_536)
    engines = Engines(settings.count(key, 1, jobs.MAX_GPUS), share, most, is_sglang=backend == "sglang")
    if not (engines.is_sglang and settings.flag(f"{_SGLANG}enable_dp_attention")):
        return engines
    return jobs.with_ranks(
        engines, settings.parallel_size(f"{_SGLANG}dp_size"), settings, f"{_SGLANG}dp_size"
    )


def _has_fp8_cache(settings: Settings) -> bool:
    return settings.text(f"{_VLLM}kv_cache_dtype").startswith("fp8")


def _fixed(settings: Settings, is_megatron: bool) -> frozenset[str]:
    backend, split = _backend(settings), [_DTENSOR_SIZES["cp"], _DTENSOR_SIZES["ep"]]
    stages = [f"{_MEGATRON}num_layers_in_{end}_pipeline_stage" for end in ("first", "last")]
    widths = [f"{_VLLM}{name}_parallel_size" for name in ("pipeline", "expert")]
    facts = {
        "pp": _has_fp8_cache(settings) or any(map(settings.peek, stages)) or not is_megatron,
        "cp": "sequence_packing" not in _budget_key(settings) or not is_megatron,
        "ep": not is_megatron,
        "tp": not is_megatron and any(settings.peek(key) not in ("", "1") for key in split),
        "recompute": settings.peek(f"{_MEGATRON}recompute_granularity") == "selective",
        "rollout_tp": any(settings.peek(key) not in ("", "1") for key in widths) or backend != "vllm",
        "engines": backend not in ("vllm", "sglang"),
    }
    return frozenset((*holding(facts), *(_MEGATRON_SIZES if backend == "megatron" else ())))


def _cost_settings(settings: Settings, is_megatron: bool) -> dict[str, Any]:
    engine, optimizer = "heterogeneous_rollout.engine.", f"{_MEGATRON}optimizer."
    cost_settings: dict[str, Any] = {
        "trainer.reference_model": settings.number("loss_fn.reference_policy_kl_penalty", 0.01) > 0,
        "cost.train.recompute_logprobs": not settings.flag("loss_fn.force_on_policy_ratio"),
        "cost.rollout.expert_parallel": settings.count(f"{_VLLM}expert_parallel_size", 0) > 1,
        jobs.BATCHED_TOKENS: settings.count(f"{_GENERATION}vllm_kwargs.max_num_batched_tokens", 8192),
    }
    if settings.text(f"{_VLLM}precision") == "fp8":
        cost_settings[f"{engine}quantization"] = "fp8"
    if _has_fp8_cache(settings):
        cost_settings[f"{engine}kv_cache_dtype"] = "fp8"
    lora = f"{_MEGATRON}peft." if is_megatron else f"{_DTENSOR}lora_cfg."
    if settings.flag(f"{lora}enabled"):
        rank, targets = settings.count(f"{lora}dim", 8, 512), settings.peek(f"{lora}target_modules")
        cost_settings |= jobs.lora_settings(rank, targets, rank and settings.number(f"{lora}alpha", 32))
    if not is_megatron:
        return cost_settings
    if settings.flag(f"{optimizer}optimizer_cpu_offload"):
        cost_settings["trainer.optimizer.optimizer_cpu_offload"] = True
    in_fp32 = settings.flag(f"{_MEGATRON}distributed_data_parallel_config.grad_reduce_in_fp32")
    return cost_settings | {
        "trainer.fp8": settings.flag(f"{_MEGATRON}fp8_cfg.enabled"),
        "trainer.grad_reduce_in_fp32": in_fp32,
        "trainer.expert_tensor_parallel_size": settings.parallel_size(
            f"{_MEGATRON}expert_tensor_parallel_size"
        ),
        "trainer.optimizer.use_precision_aware_optimizer": settings.flag(
            f"{optimizer}use_precision_aware_optimizer"
        ),
    }


def _learning(settings: Settings, is_megatron: bool) -> dict[str, Any]:
    keys = {
        "data": "data.train.data_path",
        "lr": f"{_MEGATRON}optimizer.lr" if is_megatron else "policy.optimizer.kwargs.lr",
        "temperature": f"{_GENERATION}temperature",
    }
    return jobs.learning_settings(settings, keys, lr=5e-6)


def _objective(settings: Settings, estimator: str) -> Algorithm:
    by_std, leaves_one_out = (
        is_true(settings, f"grpo.adv_estimator.{name}", is_true(settings, f"grpo.{name}", True))
        for name in ("normalize_rewards", "use_leave_one_out_baseline")
    )
    if estimator == "grpo" and leaves_one_out and not by_std:
        estimator = "rloo"
    elif estimator == "reinforce_plus_plus" and is_true(settings, "grpo.adv_estimator.minus_baseline", True):
        estimator += "_baseline"
    in_reward = is_true(settings, "loss_fn.use_kl_in_reward")
    kl_coef = coefficient(settings, "loss_fn.reference_policy_kl_penalty", 0.01)
    losses = {
        "cispo": is_true(settings, "loss_fn.use_cispo"),
        "gspo": is_true(settings, "loss_fn.sequence_level_importance_ratios"),
        "vanilla": True,
    }
    omitted = {
        "the leave-one-out baseline": estimator == "grpo" and leaves_one_out,
        "the KL penalty in the reward": in_reward and kl_coef,
        "dual clipping": settings.peek("loss_fn.ratio_clip_c"),
        "disable_ppo_ratio": is_true(settings, "loss_fn.disable_ppo_ratio"),
    }
    low, high = (coefficient(settings, f"loss_fn.ratio_clip_{end}", 0.2) for end in ("min", "max"))
    per_token, kl_coef = is_true(settings, "loss_fn.token_level_loss", True), 0.0 if in_reward else kl_coef
    return Algorithm(estimator, holding(losses)[0], by_std, (low, high), per_token, kl_coef, holding(omitted))


def _excludes_async(settings: Settings) -> bool:
    replays = all(is_true(settings, f"{name}.enabled") for name in ("policy.router_replay", "data_plane"))
    return any(is_true(settings, key) for key in _NO_ASYNC) or replays or _has_fp8_cache(settings)


def refusals(settings: Settings, job: Job) -> list[str]:
    """Return a message for each NeMo RL assertion that the settings would fail."""
    setup, trainer = job.deployment, job.deployment.trainer
    dp = max(1, setup.train_gpus // (trainer.tp * trainer.pp * trainer.cp))
    is_async, has_async_engine = setup.mode.staleness > 0, settings.flag(f"{_VLLM}async_engine")
    failed = {
        "an FP8 KV cache needs a synchronous engine, Megatron and PP 1": _has_fp8_cache(settings)
        and (has_async_engine or job.fsdp or trainer.pp > 1),
        "asynchronous GRPO cannot be colocated": is_async and setup.colocated,
        "asynchronous GRPO excludes dynamic sampling, reward shaping and replay by the data plane": is_async
        and _excludes_async(settings),
        "the global batch must divide among the data-parallel ranks": job.batch_size // job.mini_batches % dp,
    }
    return list(holding(failed))


def modes(settings: Settings, job: Job, staleness: float) -> list[Mode]:
    """Return the rollout/training scheduling modes that NeMo RL supports at this staleness bound."""
    if _backend(settings) != "vllm" or any(key.startswith("async_rl.") for key in settings.entries):
        return []
    if not staleness:
        return [Mode(True), Mode(False)]
    return [] if _excludes_async(settings) else [Mode(False, staleness, True)]


def changes(settings: Settings, job: Job, wanted: Deployment) -> Changes:
    """Return the config changes that give the job the GPU layout and settings in `wanted`.

    Raises:
        UserError: If NeMo RL would reject that split of GPUs between training and rollout.
    """
    given, mode = job.deployment, wanted.mode
    nodes, per_node = jobs.nodes_of(wanted.num_gpus, job.gpus_per_node)
    found: Changes = {}
    if wanted.num_gpus != given.num_gpus:
        found |= {"cluster.num_nodes": str(nodes), "cluster.gpus_per_node": str(per_node)}
    if mode.colocate != given.mode.colocate:
        found[f"{_GENERATION}colocated.enabled"] = str(mode.colocate)
    if not mode.colocate and (
        given.mode.colocate or (wanted.rollout_gpus, wanted.num_gpus) != (given.rollout_gpus, given.num_gpus)
    ):
        if nodes > 1 and wanted.rollout_gpus % per_node:
            raise UserError(f"NeMo RL gives generation whole nodes of {per_node} GPUs")
        own = jobs.nodes_of(wanted.rollout_gpus, per_node)
        found |= {f"{_POOL}num_nodes": str(own[0]), f"{_POOL}gpus_per_node": str(own[1])}
    if bool(mode.staleness) != bool(given.mode.staleness):
        found[f"{_ASYNC}enabled"] = str(mode.staleness > 0)
    if mode.staleness and mode != given.mode:
        required = (
            f"{_ASYNC}in_flight_weight_updates",
            f"{_VLLM}async_engine",
            "loss_fn.use_importance_sampling_correction",
        )
        found |= {f"{_ASYNC}max_trajectory_age_steps": str(mode.staleness), **dict.fromkeys(required, "True")}
    keys = _SGLANG_KEYS if given.engines.is_sglang else _ENGINE_KEYS
    found |= jobs.changed_fields(given.engines, wanted.engines, keys)
    found |= graph_changes(settings, given.engines, wanted.engines, f"{_SGLANG}cuda_graph_max_bs")
    return found | _trainer_changes(settings, job, wanted.trainer)


def _trainer_changes(settings: Settings, job: Job, wanted: Trainer) -> Changes:
    given, section = job.deployment.trainer, _DTENSOR if job.fsdp else _MEGATRON
    found = jobs.changed_fields(given, wanted, _DTENSOR_SIZES if job.fsdp else _MEGATRON_SIZES)
    if wanted.recompute != given.recompute:
        found[f"{section}activation_checkpointing"] = str(wanted.recompute != "none")
    if wanted.tokens_per_gpu * wanted.cp != given.tokens_per_gpu * given.cp:
        found[_budget_key(settings)] = str(wanted.tokens_per_gpu * wanted.cp)
    if (wanted.tp, wanted.cp) != (given.tp, given.cp):
        needed = wanted.tp * (2 * wanted.cp if wanted.cp > 1 else 1)
        now = settings.changed(found).peek(_DIVISIBLE)
        if now.isdecimal() and int(now) % needed:
            found[_DIVISIBLE] = str(math.lcm(int(now), needed))
        if wanted.tp != given.tp and (not job.fsdp or wanted.tp == 1):
            found[f"{section}sequence_parallel"] = str(wanted.tp > 1)
    return found
