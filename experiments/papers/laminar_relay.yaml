# Every input here was chosen after laminar.yaml had run. Read since: arXiv 2510.12633 (Sheng et al.) itself.
# Its relay workers serve weights from host memory at any time, whereas a broadcast comes only between steps.
# Lengths are fitted to its Figure 17b: P50 2,835, P90 6,002 and P99 10,492 tokens. The shortest tenth is a third too short.
# It states a limit of 1,024 trajectories a replica, but its Figure 9 shows a batch of 512, so both are tried.
# The job has half the paper's GPUs and batch, so that it can run for more steps.
base_config: laminar.yaml
name: papers_laminar_relay
description: Laminar with and without repacking, with the paper's lengths and weights from host memory; 64 H800.
cost: {sync: {mode: host}}
cluster: {num_nodes: 8}
train_gpus: 32
heterogeneous_rollout: {instances: [{tp: 4, count: 8}]}
batch_size: 4096
max_concurrent_rollouts: 9216
total_steps: 10
workload: {length_scale: 0.707, tail_weight: 0.6}
sweep:
  axes:
    method:
      no_repack_512: {heterogeneous_rollout.scheduling.replica_batch: 512, heterogeneous_rollout.scheduling.repack_below: 0}
      laminar_512: {heterogeneous_rollout.scheduling.replica_batch: 512}
