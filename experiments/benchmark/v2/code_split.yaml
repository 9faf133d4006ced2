base_config: ../../base/benchmark_v2.yaml
name: code_split
description: Programming that is short of KV cache; Qwen2.5-14B on 16 H100, split, staleness 1.
model_arch_config: Qwen2.5-14B
cluster: {num_nodes: 2, gpus_per_node: 8}
batch_size: 256
total_steps: 8
max_head_offpolicyness: 1
max_concurrent_rollouts: 512
start_ahead: {max_environments: 1024}
heterogeneous_rollout: {max_model_len: 20480}
trainer: {micro_batch_tokens: 20480}
workload: {kind: preset, preset: polytrace_code, num_prompts: 256, num_epochs: 1, max_context_tokens: 20480}
sweep:
  axes:
    setup:
      2xtp4:
        train_gpus: 8
        heterogeneous_rollout.instances: [{tp: 4, count: 2}]
        trainer.train_tp_size: 2
        trainer.train_cp_size: 2
      4xtp2:
        train_gpus: 8
        heterogeneous_rollout.instances: [{tp: 2, count: 4}]
        trainer.train_tp_size: 2
        trainer.train_cp_size: 2
