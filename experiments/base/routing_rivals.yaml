# Every router that chooses between replicas, at full strength. Limits, thresholds and caps of the rivals were chosen as the
# best of three to six on seeds 2001 and 2002 of r2e_gym (rollout) and search_r1 (training), which no experiment uses
# (docs/reference/mechanisms.md has the figures); the others have the defaults, and no cap where a cap only hurts.
base_config: routing_48gpu.yaml
sweep:
  baseline: {policy: weighted}
  axes:
    policy:
      weighted:
        heterogeneous_rollout.scheduling: {scheduler_type: load_balance, load_balance_strategy: weighted, max_queue_length: 512}
      least_connections:
        heterogeneous_rollout.scheduling: {scheduler_type: load_balance, max_queue_length: 512}
      length_aware:
        heterogeneous_rollout.scheduling: {scheduler_type: length_aware, max_queue_length: 64}
      length_aware_input:
        heterogeneous_rollout.scheduling: {scheduler_type: length_aware, rule: input_tokens, max_queue_length: 64}
      la_mlfq:
        heterogeneous_rollout.scheduling: {scheduler_type: la_mlfq, max_queue_length: 64}
      id_turn:
        heterogeneous_rollout.scheduling:
          scheduler_type: id_turn
          id_turn_buckets: [{name: short, tp: [1, 2], max_tokens: 1000}, {name: long, tp: [4, 8], max_tokens: 50000}]
          max_queue_length: 64
      srpt:
        heterogeneous_rollout.scheduling: {scheduler_type: srpt, max_queue_length: 100}
      srpt_longest:
        heterogeneous_rollout.scheduling: {scheduler_type: srpt, order: longest, max_queue_length: 64}
      cmlfq_published: # the defaults, which are its authors' rules
        heterogeneous_rollout.scheduling: &cmlfq
          scheduler_type: cmlfq
          cmlfq_buckets: [{name: short, tp: [1, 2], max_tokens: 1000}, {name: long, tp: [4, 8], max_tokens: 50000}]
          max_queue_length: 64
      cmlfq: # with Libra's options
        heterogeneous_rollout.scheduling:
          <<: *cmlfq
          cmlfq_predict_start: true
          cmlfq_min_support: 3
          cmlfq_rebuild_interval: 50
          cmlfq_level_tokens: [1000, 4000]
          cmlfq_spill_ratio: 1.25
          cmlfq_count_tool_tokens: false
      cmlfq_cost:
        heterogeneous_rollout.scheduling: {scheduler_type: cmlfq_cost}
      oracle:
        heterogeneous_rollout.scheduling: {scheduler_type: oracle}
      # Controls: cmlfq_cost without its predictor, and load balancing on equal replicas.
      constant_guess:
        heterogeneous_rollout.scheduling: {scheduler_type: cmlfq_cost, cmlfq_cost_constant_tokens: 2000}
      equal_tp4:
        heterogeneous_rollout.scheduling: {scheduler_type: load_balance, max_queue_length: 512}
        heterogeneous_rollout.instances: [{tp: 4, count: 4}]
      equal_tp8:
        heterogeneous_rollout.scheduling: {scheduler_type: load_balance, max_queue_length: 512}
        heterogeneous_rollout.instances: [{tp: 8, count: 2}]
