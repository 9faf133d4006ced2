"""verl's config keys and log metrics, including the keys that are harmless or not modelled."""

from typing import Final

from libra.frameworks import dialect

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
NOT_MODELLED: dict[str, str] = {
    "a reward model on engines of its own": r"reward_model\.enable=",
    "tools that score in a sandbox": r"sandbox_fusion\.url=",
    "another shape of the model": r"ref\.model\.override_config\.(num_|\w+_size)",
    "a teacher": r"^distillation\.enabled=",
    "LoRA in the critic": r"^critic\.model\.lora[_.]rank=",
    "validation": r"^trainer\.test_freq=",
    "checkpoints": r"^trainer\.save_freq=",
    "speculative decoding": r"mtp\.enable_rollout=|engine_kwargs.*speculative",
    "multi-token prediction": r"mtp\.enable_train=",
    "fused kernels": r"use_fused_kernels=|use_liger=",
    "offloading between passes": r"offload_policy=|enable_activation_offload=",
    "interleaved pipelines": r"actor\.megatron\.virtual_pipeline",
    "partial FSDP sharding": r"actor\.fsdp_config\.fsdp_size=",
    "routing replay": r"router_replay\.mode=",
    "separate prefill": r"disaggregation\.enabled=",
    "dynamic scheduling": r"use_dynamic_resource_scheduling=",
    "engine options": r"rollout\.engine_kwargs\.",
    "another weight transport": r"checkpoint_engine\.backend=(?!naive|nccl)",
    "images": r"^data\.image_key=(?!images$)|^data\.train_files=.*geo3k",
    "NPUs": r"^trainer\.device=npu",
    "profiling": r"^global_profiler\.steps=|^trainer\.profile_steps=",
    "over-sampling": r"rollout\.over_sample_rate=",
    "a fixed response length": r"rollout\.ignore_eos=",
    "shared prompts": r"use_prefix_grouper=",
    "other precisions": r"(fsdp_config|megatron|rollout)\.dtype=(?!bfloat16|float16)|qat\.enable=",
    "skipped rollouts": r"skip_rollout=|skip\.(\w+\.)?enable=",
    "deterministic kernels": r"full_determinism=",
}
_MINOR_OPTIONS_PATTERN: Final = (
    r"\.(use_torch_compile|forward_prefetch|reshard_after_forward|wrap_policy|use_orig_params|model_dtype|"
    r"mixed_precision|entropy_(checkpointing|from_logits)|tiled_mlp|fused_kernel_options|pad_|layered_summon|"
    r"enable_chunked_prefill|cudagraph_capture|multi_stage_wake|load_format|update_weights_bucket|scheduling_policy|"
    r"override_(transformer|ddp|mcore_model)_config|gradient_checkpointing_kwargs|use_distributed_optimizer|"
    r"use_megatron_fsdp|dynamic_context|max_seqlen_per|grad_offload|calculate_(entropy|log_probs|sum_pi)|sum_pi|"
    r"balance_batch|num_layers_per_virtual)"
)
NOT_MODELLED["kernel, sharding and loading options"] = _MINOR_OPTIONS_PATTERN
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
