# What the jobs of docs/reference/cluster_manual.md share: three nodes of eight GPUs.
# Each job starts from the split that `libra search --static` finds for it on H200.
# MODEL_PATH names the model; docs/reference/environment.md lists the other variables that override this file.
cluster: {num_nodes: 3, gpus_per_node: 8}
train_gpus: {at_least: 8} # more beside fewer engines
trainer: {logits_chunk_tokens: 4096}
total_steps: 100
batch_size: 192
n_samples: 8
max_concurrent_rollouts: 384
max_head_offpolicyness: 4
heterogeneous_rollout:
  enabled: true
  instances: [{tp: 4, max_count: 4}] # fewer beside a larger TRAIN_GPUS
  max_model_len: 32768
  scheduling:
    scheduler_type: cmlfq
    max_queue_length: 128 # a third of the rollouts: beyond it a bucket spills over to the others
global_resource_planner:
  enabled: true
  initial_allocation_strategy: configured
  runtime_dynamic_reconfiguration_enabled: false # plans are recorded; GRP_DYNAMIC_RECONFIG_ENABLED=1 applies them
  allowed_rollout_tp: [2, 4]
  warmup_steps: 0 # a search after every step, so that short jobs record plans too
  plan_interval: 1
  min_history_size: 4
policies:
  admission: {beyond_last_step: true} # rollout goes on to the end, so that short jobs swap under load
slurm: {time: "24:00:00"}
executor:
  engines: {startup_timeout_s: 1800}
  weight_sync: {mode: disk, deadline_s: 1200}
