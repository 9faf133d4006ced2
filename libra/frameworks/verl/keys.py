"""verl's config keys and log metrics, and detection of a job's version, entry point and training backend."""

import re
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from libra.core.errors import UserError
from libra.frameworks import dialect
from libra.frameworks.files import config_file, is_file, program_file, read_text, roots_of, search
from libra.frameworks.options import VERSION
from libra.frameworks.settings import ENTRY, Entry, Release, Settings, read_yaml
from libra.frameworks.unmodelled import Topic

NAME: str = "verl"
ACTOR: Final = "actor_rollout_ref.actor."
MODEL: Final = "actor_rollout_ref.model."
ROLLOUT: Final = "actor_rollout_ref.rollout."
REFERENCE: Final = "actor_rollout_ref.ref."
MEGATRON: Final = f"{ACTOR}megatron."
RECOMPUTE: Final = f"{MEGATRON}override_transformer_config.recompute_"
OPTIMIZER: Final = f"{ACTOR}optim.override_optimizer_config."
SPECULATION: Final = f"{ROLLOUT}engine_kwargs.vllm.speculative_config."
V1: Final = "trainer.v1."
BYPASS: Final = "algorithm.rollout_correction.bypass_mode"
MULTI_TURN: Final = f"{ROLLOUT}multi_turn."
FREE_CACHE: Final = f"{ROLLOUT}free_cache_engine"
MAIN: Final = "verl.trainer.main_ppo"
MODEL_KEY: str = f"{MODEL}path"
CLUSTER_KEYS: tuple[str, str] = ("trainer.nnodes", "trainer.n_gpus_per_node")
NOT_MODELLED: dict[Topic, str] = {
    Topic.REWARD_ENGINES: r"reward_model\.enable=",
    Topic.SANDBOX_SCORING: r"sandbox_fusion\.url=",
    Topic.OTHER_SHAPE: r"ref\.model\.override_config\.(num_|\w+_size)",
    Topic.TEACHER: r"^distillation\.enabled=",
    Topic.CRITIC_LORA: r"^critic\.model\.lora[_.]rank=",
    Topic.VALIDATION: r"^trainer\.test_freq=",
    Topic.CHECKPOINTS: r"^trainer\.save_freq=",
    Topic.SPECULATIVE_DECODING: r"mtp\.enable_rollout=|engine_kwargs.*speculative",
    Topic.MTP: r"mtp\.enable_train=",
    Topic.FUSED_KERNELS: r"use_fused_kernels=|use_liger=",
    Topic.PASS_OFFLOADING: r"offload_policy=|enable_activation_offload=",
    Topic.INTERLEAVED_PIPELINES: r"actor\.megatron\.virtual_pipeline",
    Topic.PARTIAL_SHARDING: r"actor\.fsdp_config\.fsdp_size=",
    Topic.ROUTING_REPLAY: r"router_replay\.mode=",
    Topic.SEPARATE_PREFILL: r"disaggregation\.enabled=",
    Topic.DYNAMIC_SCHEDULING: r"use_dynamic_resource_scheduling=",
    Topic.ENGINE_OPTIONS: r"rollout\.engine_kwargs\.",
    Topic.OTHER_TRANSPORT: r"checkpoint_engine\.backend=(?!naive|nccl)",
    Topic.IMAGES: r"^data\.image_key=(?!images$)|^data\.train_files=.*geo3k",
    Topic.NPUS: r"^trainer\.device=npu",
    Topic.PROFILING: r"^global_profiler\.steps=|^trainer\.profile_steps=",
    Topic.OVER_SAMPLING: r"rollout\.over_sample_rate=",
    Topic.FIXED_LENGTH: r"rollout\.ignore_eos=",
    Topic.SHARED_PROMPTS: r"use_prefix_grouper=",
    Topic.OTHER_PRECISIONS: r"(fsdp_config|megatron|rollout)\.dtype=(?!bfloat16|float16)|qat\.enable=",
    Topic.SKIPPED_ROLLOUTS: r"skip_rollout=|skip\.(\w+\.)?enable=",
    Topic.DETERMINISTIC_KERNELS: r"full_determinism=",
}
_MINOR_OPTIONS_PATTERN: Final = (
    r"\.(use_torch_compile|forward_prefetch|reshard_after_forward|wrap_policy|use_orig_params|model_dtype|"
    r"mixed_precision|entropy_(checkpointing|from_logits)|tiled_mlp|fused_kernel_options|pad_|layered_summon|"
    r"enable_chunked_prefill|cudagraph_capture|multi_stage_wake|load_format|update_weights_bucket|scheduling_policy|"
    r"override_(transformer|ddp|mcore_model)_config|gradient_checkpointing_kwargs|use_distributed_optimizer|"
    r"use_megatron_fsdp|dynamic_context|max_seqlen_per|grad_offload|calculate_(entropy|log_probs|sum_pi)|sum_pi|"
    r"balance_batch|num_layers_per_virtual)"
)
NOT_MODELLED[Topic.LOADING_OPTIONS] = _MINOR_OPTIONS_PATTERN
DIALECT: dialect.Dialect = dialect.Dialect(
    title="verl",
    profile="verl",
    program=r"(.*/)?(verl|recipe)[./][\w./]*main\w*(\.py)?",
    own_programs=r"(.*/)?verl[./]trainer[./]main_ppo(_sync|_v0)?(\.py)?|"
    r".*(recipe|experimental)[./](dapo|entropy|sppo|one_step_off_policy|fully_async_policy)[./].*",
    choices={
        f"{ROLLOUT}mode": "sync|async",
        f"{ROLLOUT}name": "vllm|sglang|sglang_async|hf|trtllm",
    },
    mark=r"\+*actor_rollout_ref\.\S+=.*",
    yaml_mark=r"actor_rollout_ref\..*|\w*ppo\w*_trainer(\.yaml)?",
    config_keys=("--config-name", "--config-path", "--config-dir"),
    has_groups=True,
    own_configs=r"(_generated_|fully_async_|one_step_off_)?ppo(_\w+)?_trainer(\.yaml)?",
    open_sections=("override_transformer_config", "vllm_kwargs", "engine_kwargs"),
    harmless=r"_target_$|seed$|shuffle|profil|nsight|layer_name_map|sanity_check|num_repeat_rollouts|"
    r"nccl_timeout|trust_remote_code|use_shm$|tokenizer|chat_template|"
    r"^(hydra|defaults$|ray_|transfer_queue|skip\.|distillation\.|retriever\.|sandbox_fusion|custom_reward_function)|"
    r"^env\.(seed|resources_per_worker)|^reward(_model)?\.|^critic\.|\.(optim|checkpoint|val_kwargs|trace|prometheus|policy_loss|router_replay|qat|"
    r"mtp|lora|disaggregation|checkpoint_engine|override_config|custom_cls|sampler|datagen|kl_ctrl|pf_ppo|skip|"
    r"rollout_correction|filter_groups|state_masking|continuous_token|veomni|torchtitan|mindspeed)(\.|$)|"
    r"^data\.(\w+_(files|key|path|kwargs|max_samples|data_num)|val|return_|filter_overlong|truncation|dataloader|"
    r"image_patch)|^algorithm\.(gamma|lam|kl_penalty|use_pf_ppo|no_think_rl)$|^trainer\.(\w+_(name|dir|keep)$|logger|"
    r"val_|log_val|resume_|total_epochs|critic_warmup|del_local|remove_previous|esi_|ray_wait|use_legacy|v1\.|device)|"
    r"\.actor\.(clip_ratio|kl_loss_|entropy_coeff|grad_clip|loss_|tau_|tis_|rollout_n|freeze_vision|load_weight|"
    r"use_rollout_log|ppo_micro_batch|ppo_max_token|ulysses_|(fsdp_config|megatron)\.)|^actor_rollout_ref\.(ref\.|hybrid)|"
    r"\.model\.(external_lib|hf_config_path|lora_|(target|exclude)_modules)|\.rollout\.(top_[pk]|do_sample|"
    r"disable_log_stats|(prompt|response)_length|max_model_len|logprobs_mode|log_prob_|skip_|use_fire|n_gpus_per_node|"
    r"nnodes|quantization_config|moe_load|enable_rollout_routing|multi_turn\.(format|\w+_path|tool_resp|use_inf|"
    r"completion_|max_(parallel|user|assistant|tool|turns))|agent\.(num_workers|agent_loop_config|custom_async))",
    sizes={
        "data.train_batch_size": dialect.BATCH,
        f"{ROLLOUT}n": dialect.SAMPLES,
        "data.max_response_length": dialect.RESPONSE,
        "algorithm.adv_estimator": dialect.ALGORITHM,
        "trainer.nnodes": dialect.NODES,
        MODEL_KEY: dialect.MODEL,
    },
    metrics=dialect.Metrics(
        {
            "step_s": ("timing_s/step", "timing/step", "perf/time_per_step"),
            "generation_s": ("timing_s/generate_async", "timing_s/gen", "timing/gen"),
            "rollout_s": ("timing_s/generate_async",),
            "response_tokens": ("response_length/mean",),
            "longest_tokens": ("response_length/max",),
            "prompt_tokens": ("prompt_length/mean",),
            "truncated_share": ("response_length/clip_ratio",),
            "messages": ("num_turns/mean",),
            "turns": ("env/number_of_actions/mean",),
            "tool_s": ("timing_s/agent_loop/tool_calls/mean",),
            "decoding_s": (
                "timing_s/generation_timing/max",
                "timing_s/agent_loop/generate_sequences/max",
                "timing_s/generate_sequences",
            ),
            "reward_s": ("timing_s/reward",),
            "logprob_s": ("timing_s/old_log_prob", "timing_s/old", "timing/old_log_prob"),
            "reference_s": ("timing_s/ref", "timing/ref"),
            "update_s": ("timing_s/update_actor", "timing/update_actor"),
            "values_s": ("timing_s/values", "timing/values"),
            "critic_s": ("timing_s/update_critic", "timing/update_critic"),
            "sync_s": ("timing_s/update_weights", "timing_s/sync_rollout_weights", "timing_s/param_sync"),
            "reshard_s": ("timing_s/reshard",),
            "batch_tokens": ("perf/total_num_tokens",),
            "gpu_tokens_per_s": ("perf/throughput",),
            "rounds": ("train/num_gen_batches",),
            "peak_gib": ("perf/max_memory_allocated_gb", "actor/perf/max_memory_allocated_gb"),
            "validation_s": ("timing_s/testing", "timing/testing", "timing_s/validation"),
            "saving_s": ("timing_s/save_checkpoint", "timing/save_checkpoint"),
        },
        tuple(
            tuple(
                prefix + stage
                for stage in ("update_actor", "old_log_prob", "old", "ref", "values", "update_critic")
            )
            for prefix in ("timing_s/", "timing/")
        ),
        line=r"\bstep:(\d+) - ",
        signs=("step:",),
        pair=rf" - ([\w/.@-]+):{dialect.NUMBER}",
    ),
)
SIZES: Final = {
    "tp": "tensor_model_parallel_size",
    "pp": "pipeline_model_parallel_size",
    "cp": "context_parallel_size",
    "ep": "expert_model_parallel_size",
}
ULYSSES: Final = (
    f"{ACTOR}ulysses_sequence_parallel_size",
    f"{ACTOR}fsdp_config.ulysses_sequence_parallel_size",
)
ENGINE_KEYS: Final = {
    "tp": f"{ROLLOUT}tensor_model_parallel_size",
    "memory_share": f"{ROLLOUT}gpu_memory_utilization",
    "max_num_seqs": f"{ROLLOUT}max_num_seqs",
    "eager": f"{ROLLOUT}enforce_eager",
}

NEWEST: Final = 9
_KEY_VERSION_RANGES: Final = {
    "trainer.use_v1": (9, 9),
    f"{V1}trainer_mode": (9, 9),
    f"{ROLLOUT}disaggregation.enabled": (8, 9),
    f"{ROLLOUT}logprobs_mode": (7, 9),
    f"{ROLLOUT}checkpoint_engine.backend": (7, 9),
    "reward.custom_reward_function.path": (7, 9),
    f"{ROLLOUT}data_parallel_size": (6, 9),
    f"{ROLLOUT}enable_prefix_caching": (6, 9),
    f"{ROLLOUT}agent.num_workers": (5, 9),
    f"{RECOMPUTE}granularity": (5, 9),
    "trainer.use_legacy_worker_impl": (5, 7),
    "algorithm.use_kl_in_reward": (4, 9),
    "trainer.val_before_train": (4, 9),
    "trainer.val_only": (4, 9),
    f"{MODEL}lora_rank": (4, 9),
    f"{MEGATRON}context_parallel_size": (4, 9),
    f"{MEGATRON}expert_model_parallel_size": (4, 9),
    "ray_init.num_cpus": (4, 5),
    f"{MULTI_TURN}max_turns": (4, 4),
    "data.filter_overlong_prompts": (3, 9),
    f"{ROLLOUT}max_num_seqs": (2, 9),
    "reward_model.micro_batch_size_per_gpu": (2, 6),
    "trainer.val_generations_to_log_to_wandb": (2, 3),
    "trainer.remove_previous_ckpt_in_save": (2, 2),
    f"{ACTOR}fsdp_config.grad_offload": (2, 2),
    f"{ROLLOUT}n_agent": (2, 2),
}
"""Keys that identify verl versions, with the first and last minor version that has each."""
_BACKPORTED_KEYS: Final = ("trainer.val_before_train", "trainer.val_only", f"{RECOMPUTE}granularity")
"""Keys that scripts for older versions often add, so their presence in a log does not identify the version."""


def release(settings: Settings, folders: Sequence[Path], version: tuple[int, int] | None) -> Release:
    """Determine the verl version from the user's choice, else the log or checkout, else the keys used."""
    if version is not None and not (0, 2) <= version <= (0, NEWEST):
        raise UserError(f"the keys of verl 0.2 to 0.{NEWEST} are known; give the nearest", place=VERSION)
    base, name, evidence = settings.release.base, "", "the log's configuration"
    if not base and (package := _checkout(settings, folders)):
        base, evidence = _defaults_of(package, settings, folders), f"the checkout in {package}"
        number = package / "version" / "version"
        name = f"verl {read_text(number).strip()[:20]}" if is_file(number) else ""
    if base:
        minor = max(
            (
                first
                for key, (first, _) in _KEY_VERSION_RANGES.items()
                if key in base and key not in _BACKPORTED_KEYS
            ),
            default=2,
        )
        if version is None or version == (0, minor):
            message = f"the version and its defaults are those of {evidence}" * bool(folders)
            return Release((0, minor), name or f"verl 0.{minor}", message, base)
    if version is not None:
        return Release(version, f"verl 0.{version[1]}")
    newest, why = min(_upper_bounds(settings), default=(NEWEST, ""))
    oldest = max(
        (first for key, (first, _) in _KEY_VERSION_RANGES.items() if _overrides(settings, key)), default=2
    )
    if oldest > newest or not why:
        message = f"the version is verl 0.{NEWEST} (--framework-version)" * (oldest < NEWEST)
        return Release((0, NEWEST), f"verl 0.{NEWEST}.0", message)
    message = f"the version is verl 0.{newest}, the last that runs {why} (--framework-version)"
    return Release((0, newest), f"verl 0.{newest}", message)


def _overrides(settings: Settings, key: str) -> bool:
    """Return whether the command line sets the key without `+`, which Hydra allows only if it exists."""
    return any(words[0].text[0] != "+" for words in settings.words(key))


def _upper_bounds(settings: Settings) -> list[tuple[int, str]]:
    """Return upper bounds on verl's minor version, each with the setting that implies it."""
    bounds: list[tuple[int, str]] = []
    for key, (first, last) in _KEY_VERSION_RANGES.items():
        if _overrides(settings, key) and last < NEWEST:
            bounds.append((last, key))
        elif first > 2 and any(re.match(r"\+\w", words[0].text) for words in settings.words(key)):
            bounds.append((first - 1, f"+{key}"))
    if ENTRY in settings and f"{ROLLOUT}name" not in settings and "--config-name" not in settings:
        bounds.append((5, "without rollout.name"))
    if settings.peek(f"{ROLLOUT}mode") == "sync":
        bounds.append((6, "rollout.mode=sync"))
    return bounds


def _checkout(settings: Settings, folders: Sequence[Path]) -> Path | None:
    """Find the `verl` package in the job's repository, nearest its entry point or else its config."""
    config, program = "verl/trainer/config/ppo_trainer.yaml", program_file(settings.peek(ENTRY), folders)
    folders = [program.parent, *folders] if program else folders
    near = (root / inner / config for root in roots_of(folders) for inner in ("", "verl"))
    found = next(filter(is_file, near), None) or search(config, folders)
    return found.parents[2] if found else None


def _defaults_of(package: Path, settings: Settings, folders: Sequence[Path]) -> dict[str, Entry]:
    """Read a verl checkout's default settings, overlaid with the entry point's `hydra.main` config."""
    name = "ppo_megatron_trainer.yaml" if strategy_of(settings) == "megatron" else "ppo_trainer.yaml"
    config = package / "trainer" / "config"
    paths = [config / f"_generated_{name}", config / name]
    if "--config-name" not in settings:
        own = config_file(program_file(settings.peek(ENTRY), [*folders, package.parent]), folders)
        paths += [own] if own and own.resolve() != (config / "ppo_trainer.yaml").resolve() else []
    entries: dict[str, Entry] = {}
    for path in filter(is_file, paths):
        with suppress(UserError):
            entries |= read_yaml(path, lambda name, place: None, []).entries
    return {key: entry for key, entry in entries.items() if key != "model_engine"}


def has_key(settings: Settings, key: str) -> bool:
    """Return whether the job's verl version supports `key`, which must be in `_KEY_VERSION_RANGES`."""
    if _overrides(settings, key) or settings.release.base:
        return key in settings or key in settings.release.base
    return _KEY_VERSION_RANGES[key][0] <= minor_of(settings)


def minor_of(settings: Settings) -> int:
    return min(settings.release.version, (0, NEWEST))[1]


def has_engine_workers(settings: Settings) -> bool:
    """Return whether the job uses verl's unified workers, which replaced the FSDP and Megatron ones."""
    return minor_of(settings) >= 8 or settings.peek("trainer.use_legacy_worker_impl") == "disable"


def program_of(settings: Settings) -> str:
    """Classify the entry point as `fully_async`, `one_step_off`, `main` (standard) or `recipe` (other)."""
    entry = settings.peek(ENTRY)
    named = f"{entry} {settings.peek('--config-name')} {settings.peek('defaults')}"
    if "fully_async" in named or (not entry and "async_training.staleness_threshold" in settings):
        return "fully_async"
    if "one_step_off" in named or (not entry and "rollout.nnodes" in settings):
        return "one_step_off"
    return "main" if not entry or entry.replace("/", ".").removesuffix(".py").endswith(MAIN) else "recipe"


def strategy_of(settings: Settings) -> str:
    named = next(
        (settings.text(key) for key in ("model_engine", f"{ACTOR}strategy") if settings.peek(key)), ""
    )
    if not named and (
        "megatron" in settings.peek("--config-name") + settings.peek("defaults")
        or any(key.startswith(MEGATRON) for key in settings.entries)
    ):
        return "megatron"
    return "fsdp" if named in ("", "dp", "fsdp2") else named
