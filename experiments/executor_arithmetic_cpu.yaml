# Sums in several turns with a calculator that really runs, on real engines and a real trainer, on two CPU cores. A tiny
# random model writes digits and operators only, so that some calls succeed and some fail; some dawdle and time out.
# First make the model: python -m executor.testing.tiny_model runs/models/tiny --initializer-range 0.1
name: executor_arithmetic_cpu
description: Multi-turn arithmetic with tool calls; two vLLM engines on CPU, Megatron TP 2, weights broadcast directly.
hardware_config: CPU
model_arch_config: Qwen3-tiny
cluster: {num_nodes: 1, gpus_per_node: 4}
train_gpus: 2
total_steps: 5
batch_size: 32
n_samples: 8
max_concurrent_rollouts: 32
max_head_offpolicyness: 1
partial_rollout: false  # no trajectory mixes the weights of two versions
workload:
  kind: environment
  environment:
    kind: arithmetic
    num_tasks: 8
    max_operand: 9
    max_turns: 3
    max_turn_tokens: 4
    allowed_characters: "0123456789+-*"
    slow_call_share: 0.05
    slow_call_s: 30
    sandbox: {time_limit_s: 5, memory_limit_bytes: 268435456, output_limit_bytes: 256}
heterogeneous_rollout:
  instances: [{tp: 1, count: 2}]
  max_model_len: 512
  engine: {max_num_seqs: 32, block_size: 32, max_num_batched_tokens: 2048}
  scheduling: {scheduler_type: load_balance, max_queue_length: 64}
executor:
  model_path: ../runs/models/tiny
  sampling: {max_new_tokens: 8, temperature: 1.0}
  engines: {dtype: float32, kv_cache_memory_bytes: 33554432}
  weight_sync: {mode: direct, verify_after_sync: true}
  trainer:
    train_tp_size: 2
    dtype: float32
    micro_batch_size: 8
    max_seq_length_tokens: 512
    optimizer: {lr: 1.0e-3}
