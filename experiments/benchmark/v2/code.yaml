base_config: ../../base/benchmark_v2.yaml
name: code
description: Programming as in a recorded DeepCoder run; Qwen2.5-14B on 16 H100, colocated and on-policy, two epochs.
model_arch_config: Qwen2.5-14B
cluster: {num_nodes: 2, gpus_per_node: 8}
colocate: true
train_gpus: 16
batch_size: 320
total_steps: 8
max_head_offpolicyness: 0
max_concurrent_rollouts: 640
start_ahead: {max_environments: 960}
heterogeneous_rollout: {max_model_len: 20480}
trainer: {micro_batch_tokens: 20480}
workload: {kind: preset, preset: polytrace_code, num_prompts: 160, num_epochs: 2, max_context_tokens: 20480}
sweep:
  axes:
    setup:
      2xtp8:
        heterogeneous_rollout.instances: [{tp: 8, count: 2}]
        trainer.train_tp_size: 2
        trainer.train_cp_size: 4
      4xtp4:
        heterogeneous_rollout.instances: [{tp: 4, count: 4}]
        trainer.train_tp_size: 2
        trainer.train_cp_size: 2
