# What the scenarios of benchmark/v1 share (docs/benchmark.md). Version 1 is fixed: a change goes into a new folder.
# Each scenario has exactly the prompts that its steps need, so no method gains by leaving long ones for later.
# Its setups are the step model's best two colocated ones and its best split into equal replicas. Above staleness 0,
# `max_concurrent_rollouts` is what the KV caches hold. `libra benchmark` chooses among them on the first seed.
# A method that starts environments ahead may have those of three batches, and of one more per step of staleness.
hardware_config: H100
cost: {profile: libra}
n_samples: 8
sim: {max_sim_s: 20000}
sweep: {seeds: [7200, 7201, 7202]}
heterogeneous_rollout:
  max_model_len: 40960
  scheduling: {max_queue_length: 4096}  # so that concurrency is the only limit
trainer: {micro_batch_tokens: 40960}
