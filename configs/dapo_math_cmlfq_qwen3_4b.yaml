# Export MODEL_PATH and DAPO_MATH_PATH. Without a data set the job solves generated toy problems.
base_config: base/cluster_24gpu.yaml
name: dapo_math_cmlfq_qwen3_4b
description: Competition mathematics (DAPO-Math-17K) with an answer checker and C-MLFQ on 24 GPUs.
hardware_config: H200
model_arch_config: Qwen3-4B # follows MODEL_PATH
train_gpus: {at_least: 4}
heterogeneous_rollout: {instances: [{tp: 4, max_count: 5}]}
trainer: {train_tp_size: 4, train_pp_size: 1}
workload:
  kind: environment
  # num_tasks: generated tasks, while no data set is given
  environment: {kind: dapo_math, tool: checker, dialogue: {max_turns: 2}, num_tasks: 64}
executor:
  sampling: {max_new_tokens: 14336}
