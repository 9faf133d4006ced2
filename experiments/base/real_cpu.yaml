# What small real runs on two CPU cores have in common: one vLLM engine and one trainer rank, a tiny random model,
# five GRPO steps. First make the model: python -m executor.testing.tiny_model runs/models/tiny --initializer-range 0.1
hardware_config: CPU
model_arch_config: Qwen3-tiny
cluster: {num_nodes: 1, gpus_per_node: 2}
train_gpus: 1
total_steps: 5
batch_size: 32
n_samples: 8
max_concurrent_rollouts: 32
max_head_offpolicyness: 1
heterogeneous_rollout:
  instances: [{tp: 1}]
  max_model_len: 1024
  engine: {max_num_seqs: 32, block_size: 32, max_num_batched_tokens: 2048}
  scheduling: {scheduler_type: load_balance, max_queue_length: 64}
executor:
  model_path: ../../runs/models/tiny
  sampling: {max_new_tokens: 8, temperature: 1.0}
  engines: {dtype: float32, kv_cache_memory_bytes: 67108864}
  weight_sync: {mode: direct, verify_after_sync: true}
  logging: {samples: 8, tensorboard: true}
  trainer:
    dtype: float32
    micro_batch_size: 8
    max_seq_length_tokens: 1024
    optimizer: {lr: 1.0e-4}
