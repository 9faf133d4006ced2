# Without a GPU, SmolLM2-135M-Instruct is trained on questions like "Which is larger, 23 or 41?".
# One vLLM engine and one Megatron rank take turns on the same device.
name: compare
description: GRPO on SmolLM2-135M-Instruct, colocated, with held-out evaluation.
hardware_config: CPU
model_arch_config: SmolLM2-135M
cluster: {num_nodes: 1, gpus_per_node: 1}
colocate: true
train_gpus: 1
trainer: {recompute: none}
total_steps: 16
batch_size: 32
n_samples: 8
max_concurrent_rollouts: 32
max_head_offpolicyness: 0
workload:
  kind: environment
  environment: {kind: compare}
  simulated: {kind: turns, path: compare_turns.csv, repeat: 8}  # what `python -m sim run` plays in its place
heterogeneous_rollout:
  instances: [{tp: 1}]
  max_model_len: 128
  engine: {max_num_seqs: 32, block_size: 32, max_num_batched_tokens: 2048}
executor:
  model_path: HuggingFaceTB/SmolLM2-135M-Instruct
  sampling: {max_new_tokens: 8}
  engines: {dtype: float32}
  weight_sync: {verify_after_sync: true}
  checkpoint: {interval_steps: 8, keep: 1}
  evaluation: {interval_steps: 8, temperature: 1.0}
  logging: {samples: 8, tensorboard: true}
  trainer:
    dtype: float32
    micro_batch_size: 8
    max_seq_length_tokens: 128
    optimizer: {lr: 1.0e-5}
    grpo: {max_empty_batches: 16}  # once it has learnt the form, the 8 answers to a prompt often earn the same
