# The job of `make train` on a split, with one batch ahead and no staleness bound. Results: docs/studies/learning.md.
base_config: lookup_cpu.yaml
name: lookup_async
description: GRPO on SmolLM2-135M-Instruct, asynchronous, with held-out evaluation.
cluster: {num_nodes: 1, gpus_per_node: 2}
colocate: false
max_concurrent_rollouts: 64
max_batches_ahead: 1
max_head_offpolicyness: null
executor:
  weight_sync: {mode: disk}
