# A tiny model learns a secret code on real engines and a real trainer, on two CPU cores, in minutes. First make the
# model: python -m executor.testing.tiny_model runs/models/tiny --initializer-range 0.1
name: executor_cipher_cpu
description: Two vLLM engines on CPU, Megatron with two data-parallel ranks, GRPO on the cipher task.
hardware_config: CPU
model_arch_config: Qwen3-tiny
cluster: {num_nodes: 1, gpus_per_node: 4}
train_gpus: 2
total_steps: 30
batch_size: 256
n_samples: 16
max_concurrent_rollouts: 256
max_head_offpolicyness: 1
workload:
  kind: environment
  environment: {kind: cipher, num_keys: 8}
heterogeneous_rollout:
  instances: [{tp: 1, count: 2}]
  max_model_len: 128
  engine: {max_num_seqs: 128, block_size: 32, max_num_batched_tokens: 2048}
  scheduling: {scheduler_type: load_balance, max_queue_length: 256}
executor:
  model_path: ../runs/models/tiny
  sampling: {max_new_tokens: 8, temperature: 1.0}
  engines: {dtype: float32, kv_cache_memory_bytes: 33554432}
  weight_sync: {mode: disk, verify_after_sync: true}
  checkpoint: {interval_steps: 10}
  trainer:
    dtype: float32
    micro_batch_size: 32
    max_seq_length_tokens: 128
    optimizer: {lr: 3.0e-3}
