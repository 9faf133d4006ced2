# One-line faults for `make test-faults`. `tests` names those to try first; without it, the files near the module are.

# Chosen in the code that decides results.
staleness_after_resume:
  file: libra/policies/admission.py
  old: 'view.serving_version - view.first_version + 1'
  new: 'view.serving_version + 1'
  tests: [tests/unit/libra/policies/test_admission.py]
queue_limit:
  file: libra/policies/routing/load_balance.py
  old: 'least[1] >= self._config.max_queue_length'
  new: 'least[1] > self._config.max_queue_length'
loan_payback:
  file: libra/planner/elastic/pool.py
  old: '(now_s - best_s) * ttl_steps >'
  new: '(now_s - best_s) >'
free_resize:
  file: sim/backend/trainer.py
  old: 'self._clock.call_later(to_ticks(stall_s), done)'
  new: 'self._clock.call_later(0, done)'
  tests: [tests/system/mechanisms/test_streaming.py]
narrow_interval:
  file: sim/results/stats.py
  old: 'stdtrit(count - 1, '
  new: 'stdtrit(count, '
shorter_samples:
  file: sim/results/judging.py
  old: 'return abs(self.length) > LENGTH_TOLERANCE or'
  new: 'return self.length > LENGTH_TOLERANCE or'
last_checkpoint:
  file: executor/storage/checkpoints.py
  old: 'return version == self._last_step or ('
  new: 'return ('
  tests: [tests/unit/executor/storage/test_run_folder.py]
rloo_baseline:
  file: executor/trainer/algorithms/advantages.py
  old: '/ (len(rewards) - 1)'
  new: '/ len(rewards)'
  tests: [tests/unit/executor/trainer/test_advantage_formulas.py]
ppo_clip:
  file: executor/trainer/algorithms/losses.py
  old: 'return -torch.minimum(plain, clipped)'
  new: 'return -torch.maximum(plain, clipped)'
  tests: [tests/unit/executor/trainer/test_loss_formulas.py]
importance_weight:
  file: executor/trainer/common/loss.py
  old: 'bounded_exp(before - rollout)'
  new: 'bounded_exp(rollout - before)'
  tests: [tests/unit/executor/trainer/test_loss_formulas.py]

# Drawn at random from the source's comparisons and sums, without a look at the tests.
shared_blocks:
  file: libra/workloads/formats/serving.py
  old: 'if common < prompt[before]'
  new: 'if common <= prompt[before]'
  tests: [tests/unit/libra/workloads/test_formats.py]
context_cut:
  file: libra/workloads/synthetic.py
  old: 'max_context_tokens - turns.prompt_tokens)'
  new: 'max_context_tokens + turns.prompt_tokens)'
history_position:
  file: libra/policies/replanning/length_history.py
  old: '.size / self._batch_size'
  new: '.size * self._batch_size'
model_variant:
  file: libra/cost/hardware.py
  old: 'if ending in _VARIANTS and stem in catalogue("models")'
  new: 'if ending in _VARIANTS or stem in catalogue("models")'
  tests: [tests/unit/libra/cost/test_hardware.py]
pipeline_gpu_time:
  file: libra/record/fleet_runs/metrics.py
  old: 'gpu_s.items() if name == pipeline.name'
  new: 'gpu_s.items() if name != pipeline.name'
  tests: [tests/unit/sim/fleet/test_accounts.py]
forgotten_progress:
  file: libra/policies/prediction/predictor.py
  old: "pop(trajectory_id, None)\n        if known is None:"
  new: "pop(trajectory_id, None)\n        if known is not None:"
driver_elsewhere:
  file: libra/results/attempts.py
  old: 'time.time() - state["heartbeat_at"]'
  new: 'time.time() + state["heartbeat_at"]'
priced_int4:
  file: sim/advice/preparing.py
  old: 'weight_dtype == "int4"'
  new: 'weight_dtype != "int4"'
  tests: ["tests/system/advice/test_large_recipes.py::test_int4_weights_are_named_as_unpriced_unless_they_are_experts"]
prefix_variables:
  file: sim/advice/readers/shell.py
  old: 'if own is not before.get(key)'
  new: 'if own is before.get(key)'
accepted_drafts:
  file: sim/engine/acceptance.py
  old: 'np.minimum(positions + offset, last)'
  new: 'np.minimum(positions - offset, last)'
zero_time_limit:
  file: sim/backend/config.py
  old: 'positive(self, "tool_timeout_s", "max_sim_s")'
  new: 'positive(self, "tool_timeout_s")'
  tests: [tests/unit/sim/backend/test_sim_limits.py]
failure_slope:
  file: sim/validation/route_accuracy/bayes.py
  old: 'failure_lengthens) / generator.var_log_remaining'
  new: 'failure_lengthens) * generator.var_log_remaining'
unshared_context:
  file: sim/backend/bounds/makespan.py
  old: 'per_unshared_s * (context - self.shared)'
  new: 'per_unshared_s * (context + self.shared)'
  tests: [tests/unit/sim/backend/test_token_times.py]
parked_tokens:
  file: executor/engines/vllm_plugins/kv_connector.py
  old: 'note.num_tokens <= num_computed_tokens'
  new: 'note.num_tokens > num_computed_tokens'
  tests: [tests/real/test_kv_transfer.py]
prompt_factors:
  file: executor/engines/vllm_plugins/group_drafts.py
  old: 'factors[0] * np.repeat'
  new: 'factors[0] + np.repeat'
  tests: ["tests/real/test_draft_pool.py::test_each_draft_is_the_one_that_a_search_of_all_chunks_finds"]
folder_version:
  file: libra/migrations/run_folder.py
  old: 'if (known.get(_VERSION) or 1) == 1:'
  new: 'if (known.get(_VERSION) or 1) != 1:'
  tests: [tests/unit/executor/storage/test_run_folder.py]
skipped_call:
  file: executor/tasks/agents/recorder.py
  old: "note([content])\n                elif body is not None:"
  new: "note([content])\n                elif body is None:"
  tests: [tests/unit/executor/cli/test_record.py]
shared_prompt_length:
  file: executor/trainer/packing.py
  old: '(prompt - prompt % self._rounded(1), ['
  new: '(prompt + prompt % self._rounded(1), ['
joined_shards:
  file: executor/trainer/models/mapping.py
  old: 'parts[0] if rule.split is None else'
  new: 'parts[0] if rule.split is not None else'
planned_split:
  file: executor/startup/planning.py
  old: '    if origin == PLANNED:'
  new: '    if origin != PLANNED:'
  tests: [tests/unit/executor/backend/test_run_plans.py]
