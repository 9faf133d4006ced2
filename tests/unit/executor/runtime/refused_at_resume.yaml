# Keys whose change refuses a resume, by block. test_resume_changes.py tries each, and classifies all other keys.
"": batch_size max_batches_ahead max_head_offpolicyness n_samples partial_rollout seed sync_interval
executor: chat_template_kwargs model_path playback
executor.engines: dtype tool_call_parser
executor.overlong: buffer_fraction mask mask_endings penalty
executor.sampling: max_new_tokens seeded stop temperature top_k top_p
executor.trainer: dtype routing_replay trust_remote_code
executor.trainer.grpo: advantage clip clip_high convention fixed_length_tokens importance_cap kl_coef
  kl_importance_weight loss loss_aggregation mini_batches normalize_advantage_std recompute_logprobs
executor.trainer.optimizer: beta1 beta2 clip_grad eps lr lr_schedule lr_warmup_steps min_lr weight_decay
executor.weight_sync: mode
heterogeneous_rollout: max_model_len
heterogeneous_rollout.engine: keep_prefix_cache_on_load
policies.admission: kept_groups kind over_provision_factor surplus tail_quantile
policies.recovery: batch_collection_max_retries batch_collection_timeout_s kind max_turn_failures
policies.training: dynamic_sampling kind min_group_size on_stale
workload: block_tokens columns failure_lengthens group_correlation kind length_scale limit max_context_tokens
  max_new_tokens max_prompts num_epochs num_prompts order path preset rate_scale rebase_times regroup repeat tidy
  reward_probability shuffle tail_weight time_unit tokenizer tool_timeout_s trajectories_path
  start_time_scale tool_time_scale
workload.drift: from_mean_tokens over_groups payload_factor to_mean_tokens tool_latency_factor
workload.environment: allowed_characters answer_length answer_share backend bare_command case_time_limit_s
  cases_time_limit_s chat code_seed columns.answer columns.prompt columns.system columns.tools command
  complete_starter container.call container.end container.fetch container.probe container.start corpus_path cwd_path
  data_path dialogue.allowed_characters dialogue.chat dialogue.instructions dialogue.loose_calls
  dialogue.max_turn_tokens dialogue.max_turns dialogue.system_prompt dialogue.turn_start elsewhere_credit function
  function_kwargs grader.time_limit_s key_repeats kind made max_calls max_hit_characters max_number max_operand
  max_prompt_characters max_prompt_tokens max_turn_tokens max_turns min_number num_facts num_hits num_keys
  num_operands num_tasks num_test_tasks operators partial_credit python_packages question reward reward_function
  reward_kwargs rewards sandbox.cpu_limit_s sandbox.flood_limit_bytes sandbox.max_processes sandbox.memory_limit_bytes
  sandbox.network sandbox.output_limit_bytes sandbox.time_limit_s search_limit_s searxng.engines searxng.num_tries
  searxng.retry_wait_s searxng.time_limit_s skip_bad_rows slow_call_s describe_tools skip_unsolvable tools user_prompt
  slow_call_share split stop_reward system_prompt task_seed tests_time_limit_s tool tool_time_limit_s
