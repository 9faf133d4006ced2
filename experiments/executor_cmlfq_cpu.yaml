# Causality-aware routing on real engines, on two CPU cores: sums in several turns with a calculator, served by an engine
# of TP 1 (what ends soon) and one of TP 2 (what goes on), which also order their queues by the router's levels.
# First make the model: python -m executor.testing.tiny_model runs/models/tiny --initializer-range 0.1
# A run leaves its evidence in evidence/; another one begins with it by
#   --set heterogeneous_rollout.scheduling.cmlfq_warm_start_tree=runs/executor_cmlfq_cpu-real/evidence/cmlfq_tree.json
name: executor_cmlfq_cpu
description: Multi-turn arithmetic routed by cmlfq; vLLM engines of TP 1 and TP 2 on CPU, weights broadcast directly.
hardware_config: CPU
model_arch_config: Qwen3-tiny
cluster: {num_nodes: 1, gpus_per_node: 4}
train_gpus: 1
total_steps: 4
batch_size: 32
n_samples: 8
max_concurrent_rollouts: 32
max_head_offpolicyness: 1
workload:
  kind: environment
  environment:
    kind: arithmetic
    num_tasks: 8
    max_operand: 9
    max_turns: 3
    max_turn_tokens: 4
    allowed_characters: "0123456789+-*"
    sandbox: {time_limit_s: 5, memory_limit_bytes: 268435456, output_limit_bytes: 256}
heterogeneous_rollout:
  instances: [{tp: 1}, {tp: 2}]
  max_model_len: 512
  engine: {max_num_seqs: 32, block_size: 32, max_num_batched_tokens: 2048, scheduling_policy: priority}
  scheduling:
    scheduler_type: cmlfq
    cmlfq_buckets:  # a turn makes up to 4 tokens, an episode up to 12
      - {name: short, tp: [1], max_tokens: 5}
      - {name: long, tp: [2], max_tokens: 24}
    cmlfq_rebuild_interval: 8
    cmlfq_level_tokens: [4]
    cmlfq_ageing_s: 5
    max_queue_length: 24
executor:
  model_path: ../runs/models/tiny
  sampling: {max_new_tokens: 8, temperature: 1.0}
  engines: {dtype: float32, kv_cache_memory_bytes: 33554432}
  weight_sync: {mode: direct, verify_after_sync: true}
  trainer:
    dtype: float32
    micro_batch_size: 8
    max_seq_length_tokens: 512
    optimizer: {lr: 1.0e-3}
