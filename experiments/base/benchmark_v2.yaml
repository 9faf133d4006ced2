# What the scenarios of benchmark/v2 share (docs/benchmark.md). Version 2 is fixed: a change goes into a new folder.
# Each scenario has one placement, and exactly the prompts that its steps need, so no method gains by leaving long ones
# for later. `libra benchmark` chooses between its two setups on the first seed, and reports the others.
# The generic profile trains as most frameworks do: it computes old log-probs, and groups whose rewards are equal.
# A method that starts environments ahead may have those of three batches, and of one more per step of staleness.
hardware_config: H100
cost: {profile: generic}
n_samples: 8
policies: {admission: {beyond_last_step: true}}
global_resource_planner: {runtime_reconfigure_training: true}
sim: {max_sim_s: 40000}
sweep: {seeds: [9200, 9201, 9202, 9203, 9204, 9205, 9206]}
heterogeneous_rollout:
  scheduling: {max_queue_length: 4096}  # so that concurrency is the only limit
