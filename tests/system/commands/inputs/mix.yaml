name: mix
hardware_config: H200
model_arch_config: Qwen3-4B
cluster: {num_nodes: 1, gpus_per_node: 4}
total_steps: 60
batch_size: 8
n_samples: 2
max_head_offpolicyness: 2
trainer: {lora: {rank: 16}}
workload:
  kind: mix
  sources:
    search: {share: 0.5, workload: {kind: preset, preset: search_r1}, slots: {calls: 2}}
    math: {share: 0.5, workload: {kind: preset, preset: polytrace_math, length_scale: 0.1}}
