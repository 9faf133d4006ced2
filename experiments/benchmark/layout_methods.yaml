# Further reference methods, for the scenarios in which a method may choose and change its layout. All need a split.
description: The reference methods that change the layout, as points for a scenario; not an experiment by itself.
sweep:
  axes:
    method:
      # The planner's split for the first lengths. Later plans change only the replicas.
      planner:
        global_resource_planner: {enabled: true, initial_allocation_strategy: grp, runtime_reconfigure_training: false}

      # The scenario's split. Later plans also move GPUs between the trainer and the replicas.
      swap:
        global_resource_planner: {enabled: true, runtime_reconfigure_training: true, initial_allocation_strategy: configured, runtime_cluster_swap_enabled: true}

      # The scenario's split, which lends replicas to the trainer while that pays.
      pool:
        global_resource_planner: {elastic_hybrid_planning_enabled: true}

      # The planner's best split with at least two TP sizes, under the router that weighs them by their speed.
      mixed_tp:
        global_resource_planner: {enabled: true, initial_allocation_strategy: grp, runtime_reconfigure_training: true, require_heterogeneous_rollout_tp: true}
        heterogeneous_rollout.instances: [{tp: 8}, {tp: 4}] # any two sizes, which the first plan replaces
        heterogeneous_rollout.scheduling: {scheduler_type: cmlfq_cost}
