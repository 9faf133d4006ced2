base_config: ../../base/benchmark_v2.yaml
name: math_balanced
description: The job of math_split with a trainer of the right size; Qwen2.5-32B on 96 H100, split, staleness 1, two epochs.
model_arch_config: Qwen2.5-32B
cluster: {num_nodes: 12, gpus_per_node: 8}
batch_size: 1024
total_steps: 8
max_head_offpolicyness: 1
max_concurrent_rollouts: 2048
start_ahead: {max_environments: 4096}
heterogeneous_rollout: {max_model_len: 12288}
trainer: {micro_batch_tokens: 12288}
workload: {kind: preset, preset: polytrace_math, num_prompts: 512, num_epochs: 2, max_context_tokens: 12288}
sweep:
  axes:
    setup:
      5xtp8:
        train_gpus: 56
        heterogeneous_rollout.instances: [{tp: 8, count: 5}]
        trainer.train_tp_size: 4
        trainer.train_cp_size: 1
      10xtp4:
        train_gpus: 56
        heterogeneous_rollout.instances: [{tp: 4, count: 10}]
        trainer.train_tp_size: 4
        trainer.train_cp_size: 1
