"""The config keys of the executor and built-in tasks about which a simulation need not warn, and why.

Each key must be in exactly one of these sets or in `libra.job.findings.key_effects.UNPRICED`, which
`tests/unit/libra/config/test_key_effects.py` checks.
"""

from typing import Final

from libra.job.findings.key_effects import TASK


def _under(section: str, names: str) -> frozenset[str]:
    return frozenset(f"{section}.{name}" for name in names.split())


MODELLED: Final = (
    _under("executor", "model_path launcher playback tool_timeout_s")
    | _under("executor.sampling", "max_new_tokens")
    | _under("executor.engines", "kv_cache_memory_bytes endpoints sleeping_gib transport")
    | _under("executor.trainer", "train_tp_size train_pp_size train_dp_size train_cp_size train_ep_size")
    | _under("executor.trainer", "train_etp_size sequence_parallel micro_batch_size micro_batch_tokens")
    | _under("executor.trainer", "max_seq_length_tokens dtype recompute recompute_layers attention")
    | _under("executor.trainer", "logits_chunk_tokens share_prompts fsdp lora")
    | _under("executor.trainer.optimizer", "use_precision_aware_optimizer use_distributed_optimizer")
    | _under("executor.trainer.optimizer", "optimizer_cpu_offload optimizer_offload_fraction")
    | _under("executor.trainer.grpo", "kl_coef recompute_logprobs mini_batches")
    | _under("executor.weight_sync", "mode")
    | _under("executor.evaluation", "enabled interval_steps max_tasks n_samples max_new_tokens")
    | _under("executor.overlong", "penalty")
    | _under(TASK, "max_turns max_turn_tokens max_prompt_tokens max_calls answer_length")
    | _under(TASK, "dialogue.max_turns dialogue.max_turn_tokens")
    | _under(TASK, "sandbox.max_concurrent all_nodes slots_per_node grader.max_programs reward_concurrency")
    | _under(TASK, "searxng.max_requests_per_s")
)
"""The config keys whose values the simulator models directly."""

IN_WORKLOAD: Final = (
    _under("executor", "chat_template_kwargs limit_reward")
    | _under("executor.sampling", "temperature top_p top_k stop")
    | _under("executor.engines", "tool_call_parser")
    | _under("executor.evaluation", "data_path temperature top_p seed")
    | _under(TASK, "data_path skip_bad_rows made num_tasks num_test_tasks split task_seed code_seed")
    | _under(TASK, "columns.prompt columns.answer columns.system columns.tools max_prompt_characters")
    | _under(TASK, "chat system_prompt user_prompt question describe_tools allowed_characters")
    | _under(f"{TASK}.dialogue", "chat instructions turn_start loose_calls allowed_characters system_prompt")
    | _under(TASK, "num_operands max_operand operators answer_share num_keys key_repeats elsewhere_credit")
    | _under(TASK, "min_number max_number num_facts complete_starter partial_credit")
    | _under(TASK, "tool tools bare_command python_packages backend images_path skip_unsolvable")
    | _under(f"{TASK}.container", "start call end probe fetch variables folders")
    | _under(
        f"{TASK}.sandbox", "network memory_limit_bytes output_limit_bytes flood_limit_bytes max_processes"
    )
    | _under(f"{TASK}.sandbox", "folders")
    | _under(TASK, "corpus_path num_hits max_hit_characters searxng.url searxng.engines")
    | _under(TASK, "reward rewards reward_function reward_kwargs reward_on_error")
    | _under(TASK, "function function_kwargs interpreter_path command cwd_path anthropic_variables")
)
"""The config keys that shape episodes, and so are simulated only through `workload.simulated`.

That workload's lengths and times represent their effect.
"""

NEUTRAL: Final = (
    _under("executor", "trainer_python max_trainer_restarts rank metrics_period_s max_run_s outage_limit_s")
    | _under("executor", "heartbeat_timeout_s hang_timeout_s trainer_timeout_s collective_timeout_s")
    | _under("executor.sampling", "seeded")
    | _under("executor.engines", "python host ports api_key_variable startup_timeout_s health_period_s")
    | _under("executor.engines", "request_timeout_s silence_timeout_s stop_grace_s lost_after_failures")
    | _under("executor.trainer", "seed trust_remote_code")
    | _under("executor.trainer.optimizer", "lr beta1 beta2 eps weight_decay clip_grad")
    | _under("executor.trainer.optimizer", "lr_warmup_steps lr_schedule lr_decay_steps min_lr")
    | _under("executor.trainer.grpo", "clip clip_high loss_aggregation importance_cap max_empty_batches")
    | _under("executor.trainer.grpo", "normalize_advantage_std advantage loss convention")
    | _under("executor.trainer.grpo", "kl_importance_weight fixed_length_tokens")
    | _under("executor.weight_sync", "required deadline_s keep_versions")
    | _under("executor.checkpoint", "keep allow_changed_data")
    | _under("executor.logging", "samples max_sample_characters keep_sample_files tensorboard")
    | _under("executor.logging.wandb", "project entity name mode")
    | _under("executor.overlong", "mask mask_endings buffer_fraction")
    | _under(TASK, "max_body_bytes searxng.outage_limit_s sandbox.allow_unconfined")
)
"""The config keys that affect step time only through failures, what the model learns or which groups are skipped."""
