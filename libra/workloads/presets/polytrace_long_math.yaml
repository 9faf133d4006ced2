# Data: PolyTrace (Zhou et al., arXiv 2509.25279), Zhou-jiecheng/PolyTrace at 53fa3e0a. Its authors fitted a mixture of four
# normal distributions to 385,024 mathematics samples of a production run (enhanced_task_distribution_parameters.json).
description: Mathematics on a reasoning model, from a published fit to a production run; long responses.
turns: {quantiles: {0.25: 1, 0.75: 1}, min: 1, max: 1, source: definition}
first_prompt_tokens:
  quantiles: {0.01: 52, 0.1: 88, 0.25: 107, 0.5: 130, 0.75: 160, 0.9: 196, 0.99: 409}
  min: 30
  max: 700
  source: "published: quantiles of the mixture; assumption: the limits"
trajectory_output_tokens:
  quantiles: {
    0.02: 1121, 0.05: 2244, 0.1: 3275, 0.25: 5197, 0.5: 8170, 0.75: 12808,
    0.9: 18426, 0.95: 21559, 0.99: 26476, 0.999: 31322
  }
  min: 100
  max: 32000
  source: "published: quantiles of the mixture, whose mean is 9,575; assumption: the limits"
group_correlation: {value: 0.6, source: "assumption: as in dapo_math, since the fit has no groups"}
turns_output_correlation: {value: 0.0, source: "there is one turn"}
payload_correlation: {value: 0.0, source: "there are no tool calls"}
failure_lengthens: {value: 0.0, source: "there are no tool calls"}
reward_probability: {value: 0.5, source: "assumption: the fit has no rewards"}
start_latency_s: {median: 0.01, sigma: 0.1, min: 0.001, max: 1, source: "assumption: no environment to start"}
max_context_tokens: {value: 40960, source: "assumption: the lengths end below it"}
tools:
  - name: none
    mix: 1.0
    output: {median_weight: 1, sigma: 0}
    failure: 0
    timeout: 0
    timeout_s: 30
    latency_s: {median: 0.01, sigma: 0.1, min: 0.001, max: 1, source: "never called"}
    payload_tokens: {median: 1, sigma: 0.1, min: 1, max: 1, source: "never called"}
    source: "never called"
end:
  name: answer_check
  output: {median_weight: 1, sigma: 0}
  failure: 0
  timeout: 0
  timeout_s: 30
  latency_s: {median: 0.02, sigma: 0.5, min: 0.001, max: 30, source: "assumption: symbolic comparison in process"}
  payload_tokens: {quantiles: {0.25: 0.1, 0.75: 0.1}, min: 0, max: 0, source: "an ended episode returns nothing"}
  source: assumption
