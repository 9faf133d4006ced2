# Published facts: arXiv 2606.03077: the longest 10 % of trajectories take more than half of the rollout time; mean
# length moves from about 2,500 to about 11,500 tokens over a run. Settings of its public code: at most 12 turns,
# 32,768 tokens of context, 30,000 new tokens, buckets 3,000 / 6,000 / 32,768. No trajectory is public.
description: Repository repair (R2E-Gym); heavy tail of trajectory length, drift over the run.
turns:
  quantiles: {0.1: 3, 0.5: 6, 0.9: 11, 0.99: 12}
  min: 1
  max: 12
  source: "published (maximum 12); assumption (shape)"
first_prompt_tokens: {median: 1100, sigma: 0.4, min: 400, max: 2768, source: "assumption: issue text and instructions; 2,768 leaves room for 30,000 new tokens"}
trajectory_output_tokens:
  median: 780
  sigma: 1.55
  min: 40
  max: 30000
  source: "published: longest tenth above half, mean about 2,500 at the start, at most 30,000 new tokens; median and sigma solved from these"
turns_output_correlation: {value: 0.8, source: "assumption: as measured on the terminal data (0.82)"}
group_correlation: {value: 0.65, source: "assumption: as measured on the terminal data"}
payload_correlation: {value: 0.1, source: "assumption: as measured on the terminal data (0.11 within a tool class)"}
failure_lengthens: {value: 0.26, source: "assumption: as the terminal data"}
reward_probability: {value: 0.3, source: assumption}
start_latency_s: {median: 8, sigma: 0.6, min: 1, max: 120, source: "assumption: container start from a local image"}
max_context_tokens: {value: 32768, source: "published: setting of the 48-GPU run"}
# For the published drift, set workload.drift: {from_mean_tokens: 2500, to_mean_tokens: 11500}.
# Source: arXiv 2606.03077 (sequence length; taken as output tokens of a trajectory).
tools:
  - name: read
    mix: 0.40
    output: {median_weight: 76, sigma: 0.43}
    failure: 0.053
    timeout: 0.007
    timeout_s: 90
    latency_s: {median: 0.03, sigma: 1.2, min: 0.01, max: 90, source: "assumption: as the terminal data"}
    payload_tokens: {median: 120, sigma: 1.0, min: 10, max: 2500, source: "assumption: file views, longer than the terminal data's 74"}
    source: "assumption: rates and output weights as the terminal data"
  - name: edit
    mix: 0.25
    output: {median_weight: 420, sigma: 1.16}
    failure: 0.039
    timeout: 0.031
    timeout_s: 90
    latency_s: {median: 0.03, sigma: 1.2, min: 0.01, max: 90, source: "assumption: as the terminal data"}
    payload_tokens: {median: 40, sigma: 1.0, min: 5, max: 1600, source: "assumption: confirmation with a few lines of context"}
    source: "assumption: rates and output weights as the terminal data"
  - name: test
    mix: 0.35
    output: {median_weight: 65, sigma: 0.62}
    failure: 0.30
    timeout: 0.03
    timeout_s: 90
    latency_s: {median: 4.0, sigma: 1.2, min: 0.05, max: 90, source: "assumption: part of a repository's test suite"}
    payload_tokens: {median: 150, sigma: 1.0, min: 10, max: 2700, source: "assumption: as the terminal data's exec class, a little longer"}
    source: "assumption: a test run fails more often than a shell command (0.26 in the terminal data)"
end:
  name: final_tests
  output: {median_weight: 149, sigma: 0.44}
  failure: 0
  timeout: 0.01
  timeout_s: 300
  latency_s: {median: 20, sigma: 0.8, min: 1, max: 300, source: "assumption: whole test suite for the reward"}
  payload_tokens: {quantiles: {0.25: 0.1, 0.75: 0.1}, min: 0, max: 0, source: "an ended episode returns nothing"}
  source: assumption
