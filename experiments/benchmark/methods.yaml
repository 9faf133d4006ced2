# The reference methods, as overrides of a scenario. `libra/methods/` says where each departs from its paper.
# The scenario gives the placement, `max_concurrent_rollouts` and the staleness bound, which on-policy methods lower to 0.
description: The reference methods of the benchmark, as points for a scenario; not an experiment by itself.
sweep:
  axes:
    method:
      # Generate a batch, and then train on it.
      sync: {max_head_offpolicyness: 0}

      # Generate the next batch during a step, and load weights between batches. Needs a split placement.
      one_step: {max_head_offpolicyness: 1, partial_rollout: false}

      # PipelineRL (arXiv 2509.19128): replicas stay full, and load weights in mid-turn. That takes a split placement and a
      # bound above 0. The paper sets no bound; here a step waits for the groups that it would make too stale. The paper
      # also keeps the old KV cache; here every method's engines compute it again.
      pipelinerl: {partial_rollout: true}

      # APRIL (arXiv 2509.18521): start twice the batch, train on the first groups to complete, and resume the others.
      # Needs a bound above 0. The paper colocates, and sets no bound.
      april:
        partial_rollout: true
        policies.admission: {kind: over_provision, over_provision_factor: 2, surplus: carry}

      # RollPacker (arXiv 2509.21009): tail batching of prompts, and stream training. Needs 1.25 batches in flight.
      # The paper also draws 10 samples to keep the first 8, which changes `batch_size`: see papers/rollpacker.yaml.
      rollpacker:
        max_head_offpolicyness: 0
        stream_training: true
        policies.admission: {kind: "libra.methods.rollpacker:RollPacker"}

      # Seer (arXiv 2511.14617): divided rollout and context-aware scheduling, without its grouped drafts.
      seer:
        max_head_offpolicyness: 0
        heterogeneous_rollout.scheduling: {scheduler_type: "libra.methods.seer:Seer"}

      # Laminar (arXiv 2510.12633): each replica loads weights between its own batches, and tails are repacked.
      # Its loads need a split placement, and the sync mode `disk` or `host`, since `direct` waits for the trainer.
      # The paper sets no bound.
      laminar:
        heterogeneous_rollout.scheduling: {scheduler_type: "libra.methods.laminar:Laminar"}
        policies.training: {kind: "libra.methods.laminar:LaminarTraining"}

      # GRESO (arXiv 2506.02177): dynamic sampling that skips prompts whose rewards were equal in earlier epochs.
      # It never trains on a group with equal rewards, so it needs more prompts than the others for as many steps.
      greso:
        max_head_offpolicyness: 0
        policies.training: {dynamic_sampling: true}
        policies.admission: {kind: "libra.methods.greso:Greso"}

      # C-MLFQ with its planner (arXiv 2606.03077), which may mix TP sizes. Needs a split placement, which the planner
      # replaces. The limits are the authors' code's; the buckets overlap so that every plan fills both.
      # Unlike the paper's, the router has Libra's options (docs/reference/routers.md), and a move recomputes the KV cache.
      cmlfq:
        global_resource_planner: {enabled: true, initial_allocation_strategy: grp, runtime_reconfigure_training: true}
        heterogeneous_rollout.scheduling.scheduler_type: cmlfq
        heterogeneous_rollout.scheduling.cmlfq_predict_start: true
        heterogeneous_rollout.scheduling.cmlfq_min_support: 3
        heterogeneous_rollout.scheduling.cmlfq_rebuild_interval: 50
        heterogeneous_rollout.scheduling.cmlfq_level_tokens: [1000, 4000]
        heterogeneous_rollout.scheduling.cmlfq_spill_ratio: 1.25
        heterogeneous_rollout.scheduling.cmlfq_count_tool_tokens: false
        heterogeneous_rollout.scheduling.cmlfq_buckets:
          - {name: short, tp: [1, 2, 4, 8], max_tokens: 5000}
          - {name: long, tp: [2, 4, 8], max_tokens: 50000}

      # C-MLFQ's router alone, with its authors' rules, on the scenario's own replicas. These must have two sizes.
      cmlfq_router:
        heterogeneous_rollout.scheduling.scheduler_type: cmlfq
        global_resource_planner: {require_heterogeneous_rollout_tp: true}

      # No published method: the mechanisms that Libra has without `libra.methods`, all at once.
      built_in:
        stream_training: true
        start_ahead.enabled: true
        heterogeneous_rollout.scheduling: {scheduler_type: cmlfq_cost}

      # Libra's own method.
      pace:
        stream_training: true
        start_ahead.enabled: true
        heterogeneous_rollout.scheduling: {scheduler_type: "libra.methods.pace:PaceRouter"}
        policies.training: {kind: "libra.methods.pace:PaceTraining"}
        policies.admission: {kind: "libra.methods.pace:PaceAdmission"}

      # Libra's own too. It is made for shared GPUs and stale samples, and was tuned at a bound of 2.
      overlap:
        stream_training: true
        start_ahead.enabled: true
        policies.training: {kind: "libra.methods.overlap:OverlapTraining"}
        policies.admission: {kind: "libra.methods.overlap:ReadyFirst"}
