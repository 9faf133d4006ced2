base_config: ../../../base/benchmark_v2.yaml
name: large_moe
description: Long mathematics on a large mixture of experts; Qwen3-235B-A22B on 256 H200 in any layout, staleness 4.
hardware_config: H200
model_arch_config: Qwen3-235B-A22B
cluster: {num_nodes: 32, gpus_per_node: 8}
batch_size: 512
total_steps: 12
max_head_offpolicyness: 4
max_concurrent_rollouts: 2560
start_ahead: {max_environments: 3584}
heterogeneous_rollout: {max_model_len: 32768}
trainer: {micro_batch_tokens: 32768}
workload: {kind: preset, preset: polytrace_long_math, num_prompts: 768, num_epochs: 1, max_context_tokens: 32768}
sweep:
  axes:
    setup:
      22xtp8-split:
        train_gpus: 80
        heterogeneous_rollout.instances: [{tp: 8, count: 22}]
        trainer.train_tp_size: 2
        trainer.train_pp_size: 2
        trainer.train_cp_size: 4
        trainer.train_ep_size: 8
      32xtp8-colocated:
        colocate: true
        train_gpus: 256
        heterogeneous_rollout.instances: [{tp: 8, count: 32}]
        trainer.train_tp_size: 1
        trainer.train_pp_size: 2
        trainer.train_cp_size: 8
        trainer.train_ep_size: 8
