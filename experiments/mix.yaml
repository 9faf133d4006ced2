# Five sources in the proportions of prime-rl's INTELLECT-3.1, on a smaller model and cluster. The lengths are those
# of Libra's presets, not of that job. Replace each preset with a table of your own.
name: mix
hardware_config: H200
cluster: {num_nodes: 2, gpus_per_node: 8}
model_arch_config: Qwen3-8B
total_steps: 6
batch_size: 96
n_samples: 4
max_head_offpolicyness: 4
workload:
  kind: mix
  sources:
    swe: {share: 0.3, workload: {kind: preset, preset: terminal_agent_prebuilt}, slots: {calls: 64}}
    deepdive: {share: 0.2, workload: {kind: preset, preset: polytrace_search}}
    math: {share: 0.3, workload: {kind: preset, preset: polytrace_math}}
    logic: {share: 0.2, workload: {kind: preset, preset: polytrace_math, length_scale: 0.5}}
    code: {share: 0.2, workload: {kind: preset, preset: polytrace_code}}
