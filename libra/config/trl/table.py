"""Tables that map the settings of TRL's `GRPOConfig` and peft's `LoraConfig` to Libra's config.

They are used by `executor.train`, the `advise` command, error hints and the manual. Defaults are those of TRL
1.20.
"""

from typing import Any, Final, NamedTuple

GRPO: Final = "executor.trainer.grpo."
ADAM: Final = "executor.trainer.optimizer."
_ACTOR: Final = "actor."


class Setting(NamedTuple):
    """A TRL or peft setting's default value and its equivalents in Libra and verl.

    Attributes:
        key: Libra's config key.
        verl: The name in verl, without the `actor_rollout_ref` prefix.
        is_copied: Whether the value needs no conversion.
    """

    default: Any
    key: str
    verl: str = ""
    is_copied: bool = True


SETTINGS: Final = {
    "max_steps": Setting(-1, "total_steps", "trainer.total_training_steps", False),
    "num_train_epochs": Setting(3.0, "total_steps", "trainer.total_epochs", False),
    "per_device_train_batch_size": Setting(8, "batch_size", "data.train_batch_size", False),
    "gradient_accumulation_steps": Setting(1, "batch_size", "", False),
    "generation_batch_size": Setting(None, "batch_size", "", False),
    "steps_per_generation": Setting(None, "trainer.mini_batches", f"{_ACTOR}ppo_mini_batch_size", False),
    "num_generations": Setting(8, "n_samples", "rollout.n"),
    "max_completion_length": Setting(512, "executor.sampling.max_new_tokens", "data.max_response_length"),
    "temperature": Setting(1.0, "executor.sampling.temperature", "rollout.temperature"),
    "top_p": Setting(1.0, "executor.sampling.top_p", "rollout.top_p", False),
    "top_k": Setting(0, "executor.sampling.top_k", "rollout.top_k", False),
    "vllm_max_model_length": Setting(
        None, "heterogeneous_rollout.max_model_len", "rollout.max_model_len", False
    ),
    "learning_rate": Setting(1e-6, f"{ADAM}lr", f"{_ACTOR}optim.lr"),
    "lr_scheduler_type": Setting("linear", f"{ADAM}lr_schedule", f"{_ACTOR}optim.lr_scheduler_type", False),
    "warmup_steps": Setting(0, f"{ADAM}lr_warmup_steps", f"{_ACTOR}optim.lr_warmup_steps", False),
    "adam_beta1": Setting(0.9, f"{ADAM}beta1"),
    "adam_beta2": Setting(0.999, f"{ADAM}beta2", f"{_ACTOR}optim.betas"),
    "adam_epsilon": Setting(1e-8, f"{ADAM}eps"),
    "weight_decay": Setting(0.0, f"{ADAM}weight_decay", f"{_ACTOR}optim.weight_decay"),
    "max_grad_norm": Setting(1.0, f"{ADAM}clip_grad", f"{_ACTOR}grad_clip"),
    "beta": Setting(0.0, f"{GRPO}kl_coef", f"{_ACTOR}kl_loss_coef"),
    "use_bias_correction_kl": Setting(True, f"{GRPO}kl_importance_weight"),
    "loss_type": Setting("dapo", f"{GRPO}loss_aggregation", f"{_ACTOR}loss_agg_mode", False),
    "importance_sampling_level": Setting("token", f"{GRPO}loss", f"{_ACTOR}policy_loss.loss_mode", False),
    "epsilon": Setting(0.2, f"{GRPO}clip", f"{_ACTOR}clip_ratio_low", False),
    "epsilon_high": Setting(None, f"{GRPO}clip_high", f"{_ACTOR}clip_ratio_high", False),
    "scale_rewards": Setting(
        "group", f"{GRPO}normalize_advantage_std", "algorithm.norm_adv_by_std_in_grpo", False
    ),
    "vllm_importance_sampling_clip_max": Setting(3.0, f"{GRPO}importance_cap", "", False),
    "mask_truncated_completions": Setting(False, "executor.overlong.mask"),
    "shuffle_dataset": Setting(True, "workload.shuffle", "data.shuffle"),
    "seed": Setting(42, "seed"),
    "chat_template_kwargs": Setting(None, "executor.chat_template_kwargs", "data.apply_chat_template_kwargs"),
    "trust_remote_code": Setting(False, "executor.trainer.trust_remote_code"),
    "eval_steps": Setting(None, "executor.evaluation.interval_steps", "trainer.test_freq", False),
    "num_generations_eval": Setting(None, "executor.evaluation.n_samples", "rollout.val_kwargs.n", False),
    "save_steps": Setting(500, "executor.checkpoint.interval_steps", "trainer.save_freq", False),
    "save_total_limit": Setting(None, "executor.checkpoint.keep", "trainer.max_actor_ckpt_to_keep", False),
    "report_to": Setting("none", "executor.logging", "trainer.logger", False),
}
MODIFIERS: Final[dict[str, Any]] = {
    "output_dir": None,
    "reward_weights": None,
    "model_init_kwargs": None,
    "max_prompt_length": None,
    "lr_scheduler_kwargs": None,
    "warmup_ratio": None,
    "optim": "adamw_torch",
    "bf16": None,
    "fp16": False,
    "use_cpu": False,
    "disable_dropout": False,
    "use_vllm": False,
    "vllm_importance_sampling_correction": True,
    "vllm_importance_sampling_mode": "sequence_mask",
    "vllm_importance_sampling_cap": None,
    "eval_strategy": "no",
    "save_strategy": "steps",
    "logging_steps": 10,
    "run_name": None,
    "project": "huggingface",
    "num_processes": 1,
    **dict.fromkeys(("push_to_hub", "hub_model_id", "hub_private_repo", "hub_token", "hub_revision")),
}
"""The defaults of TRL settings that Libra reads but that have no single equivalent key. `num_processes` comes
from accelerate.
"""

NEUTRAL: Final = (
    "seed", "temperature", "top_p", "top_k", "weight_decay", "chat_template_kwargs", "trust_remote_code",
    "save_steps", "save_total_limit", "eval_steps", "num_generations_eval", "report_to", "run_name", "project",
    "logging_steps", "output_dir", "use_cpu", "resume_from_checkpoint", "reward_weights", "model_init_kwargs",
    "push_to_hub", "hub_model_id", "hub_private_repo", "hub_token", "hub_revision",
)  # fmt: skip
"""The settings that do not switch a job to TRL's algorithm defaults, because Libra has a key of the same name
or they do not affect the algorithm.
"""

_OFF: Final = (
    "min_p", "generation_kwargs", "vllm_structured_outputs_regex", "vllm_guided_decoding_regex", "sync_ref_model",
    "entropy_coef", "use_adaptive_entropy", "router_aux_loss_coef", "cast_lm_head_to_fp32",
    "vllm_importance_sampling_clip_min", "max_tool_calling_iterations", "neftune_noise_alpha",
    "label_smoothing_factor", "optim_args", "optim_target_modules", "full_determinism", "auto_find_batch_size",
    "ignore_data_skip", "eval_delay", "load_best_model_at_end", "log_completions_hub_repo",
    "enable_jit_checkpoint",
)  # fmt: skip
ONLY: Final[dict[str, tuple[Any, ...]]] = {
    **dict.fromkeys(("repetition_penalty", "num_iterations", "top_entropy_quantile"), (1,)),
    "multi_objective_aggregation": ("sum_then_normalize",),
    "train_sampling_strategy": ("random",),
    "resume_from_checkpoint": (None, False, True),
    "delta": (None,),
    "off_policy_mask_threshold": (None,),
    **dict.fromkeys(_OFF, (False, None, {}, "")),
}
"""The TRL features that Libra lacks, each with the values that disable it. Any other value is rejected."""

OWN_WAY: Final = {
    "Libra runs its own vLLM": (
        r"use_vllm|vllm_(mode|model_impl|server_\w+|group_port|device|dtype|gpu_memory_utilization|max_model_len|"
        r"tensor_parallel_size|enable_sleep_mode|enable_prefix_caching)|cache_implementation|use_transformers_\w+|"
        r"transformers_continuous_batching_config|ds3_gather_for_generation"
    ),
    "Libra chooses kernels and memory": (
        r"(gradient|activation)_checkpointing(_kwargs)?|activation_offloading|use_liger_\w+|liger_kernel_config|"
        r"torch_compile\w*|torch_empty_cache_steps|tf32|deepspeed|fsdp\w*|ddp_\w+|(accelerator|parallelism)_config|"
        r"dataloader_\w+|pad_to_multiple_of|per_device_eval_batch_size|use_cache|local_rank|(bf|fp)16_full_eval|"
        r"eval_(accumulation_steps|do_concat_batches|use_gather_object)|average_tokens_across_devices|label_names|"
        r"half_precision_backend"
    ),
    "every step is logged": (
        r"logging_\w+|log_(level\w*|on_each_node|completions|multimodal|unique_prompts)|wandb_log_unique_prompts|"
        r"num_completions_to_print|disable_tqdm|skip_memory_metrics|debug|"
        r"include_(num_input_tokens_seen|tokens_per_second|for_metrics)"
    ),
    "checkpoints are whole, and both ends are evaluated": (
        r"save_(only_model|on_each_node|safetensors)|overwrite_output_dir|restore_callback_states_from_checkpoint|"
        r"eval_on_start|do_(train|eval|predict)|prediction_loss_only|batch_eval_metrics"
    ),
    "Libra orders the data by seed": r"data_seed",
    "rewards get every column": r"remove_unused_columns",
    "only the final model is pushed": r"hub_(strategy|always_push)",
    "their features are off": (
        r"trackio_\w+|sapo_\w+|vespo_\w+|ref_model_\w+|entropy_(coef_\w+|target)|metric_for_best_model|"
        r"greater_is_better|length_column_name"
    ),
}
"""Regexes for TRL infrastructure settings that do not affect gradients, keyed by the reason Libra ignores them."""

LORA: Final = {
    "r": Setting(8, "trainer.lora.rank", "model.lora_rank"),
    "lora_alpha": Setting(8, "trainer.lora.alpha", "model.lora_alpha"),
    "lora_dropout": Setting(0.0, "trainer.lora.dropout"),
    "target_modules": Setting(None, "trainer.lora.target_modules", "model.target_modules", False),
}
LORA_ONLY: Final[dict[str, tuple[Any, ...]]] = {
    "task_type": ("CAUSAL_LM", None),
    "peft_type": ("LORA", None),
    "bias": ("none",),
    "init_lora_weights": (True,),
    "megatron_core": ("megatron.core",),
    "qalora_group_size": (16,),
}
"""The only accepted values of these `LoraConfig` fields. Other unsupported fields must be empty or off,
unless they are a saved adapter's metadata.
"""
LORA_DESCRIBES: Final = (
    "peft_version",
    "auto_mapping",
    "base_model_name_or_path",
    "revision",
    "runtime_config",
)


def key_for(name: str) -> str:
    """Return Libra's config key for a TRL, peft or verl setting, or "" if there is none.

    Args:
        name: The setting's name, without any dotted prefix.
    """
    rows = SETTINGS | LORA
    in_verl = (each.key for each in rows.values() if each.verl.rpartition(".")[2] == name)
    return rows[name].key if name in rows else next(in_verl, "")
