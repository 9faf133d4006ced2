name: fleet
fleet:
  num_nodes: 1
  gpus_per_node: 8
  pipelines:
    dialogue: {experiment: pipeline.yaml, train: 0-3, rollout: 0-7, set: {workload: {preset: tau_dialogue}}}
    search: {experiment: pipeline.yaml, train: 4-7, rollout: 0-7, set: {workload: {preset: search_r1}}}
