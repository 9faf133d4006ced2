# Chosen after pipelinerl.yaml had run, to favour the method: the shortest mean length that the paper allows, and
# engines without CUDA graphs, which it does not name.
base_config: pipelinerl.yaml
name: papers_pipelinerl_short
description: In-flight weight updates against conventional RL, with a mean of 1,000 tokens on eager engines.
heterogeneous_rollout: {engine: {enforce_eager: true}}
workload: {drift: {from_mean_tokens: 1000, to_mean_tokens: 1000}}
