# Export MODEL_PATH, R2E_DATA_PATH, R2E_BACKEND and, for Apptainer, R2E_IMAGES_PATH (docs/how-to/containers.md).
# Without a data set the job repairs generated toy repositories.
base_config: base/cluster_24gpu.yaml
name: r2e_gym_cmlfq_qwen3_30b_a3b
description: Repository repair (R2E-Gym) with C-MLFQ on 24 GPUs.
hardware_config: H200
model_arch_config: Qwen3-30B-A3B # follows MODEL_PATH
# The trainer's sizes are left open, so that they follow the model and the GPUs; `executor check` prints them.
workload:
  kind: environment
  environment:
    kind: r2e_gym
    max_turns: 30
    num_tasks: 10 # generated repositories, while no data set is given
    # Each node runs commands on three quarters of its cores. With fewer than about 96 cores a node, the GPUs wait
    # for those slots (docs/reference/waits.md).
    all_nodes: true
executor:
  sampling: {max_new_tokens: 2048}
