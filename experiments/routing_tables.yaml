# The same routers on the two recorded agent tables, each trajectory four times inside its task's group, rollout only.
# Needs a file in data/: see "Public traces" in docs/reference/formats.md.
base_config: base/routing_rivals.yaml
name: routing_tables
description: Twelve routers and three controls on 16 A800 (TP 4:2:2:4:2:2), two recorded agent tables in shuffled order, 20 paired seeds.
train_gpus: 0
max_concurrent_rollouts: 256
heterogeneous_rollout: {max_model_len: 131072}
sweep:
  seeds: 20
  metric: makespan_s
  axes:
    workload:
      terminalbench:
        workload: {kind: turns, path: ../data/terminalbench_miniswe_turns.csv, repeat: 4, order: shuffle}
      taubench:
        workload: {kind: turns, path: ../data/gpt-4o-airline.json, repeat: 4, order: shuffle}
