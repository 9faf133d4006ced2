# Two pipelines of the tiny cipher experiment on real engines and trainers, with CPU processes in place of four GPUs.
# Each has two of them, unless the MILES_DUAL_* variables say otherwise. First make the model:
# python -m executor.testing.tiny_model runs/models/tiny --initializer-range 0.1
name: dual_cpu
description: Two GRPO pipelines on a pool of four CPU stand-ins for GPUs; runs under the executor and the simulator.
fleet:
  gpus_per_node: 4
  dual:
    experiment: ../executor_cipher_cpu.yaml
    set:
      total_steps: 10
      max_head_offpolicyness: 0
      workload: {simulated: {kind: turns, path: cipher_turns.csv}}
