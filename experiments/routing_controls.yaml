# Where does the gain of cmlfq_cost come from, and is the mixed layout worth having? The rows of routing_rollout.yaml that answer it.
base_config: routing_rollout.yaml
name: routing_controls
description: C-MLFQ's variants and load balancing on equal replicas, 16 A800, five presets, five paired seeds.
sweep:
  seeds: 5
  axes:
    policy:
      least_connections: null
      length_aware: null
      length_aware_input: null
      la_mlfq: null
      id_turn: null
      srpt: null
      srpt_longest: null
      oracle: null
