# Data: PolyTrace (Zhou et al., arXiv 2509.25279), Zhou-jiecheng/PolyTrace at 4246156: DeepCoder-14B, 80 prompts x 8.
# "fit" = computed from that log, as `python -m benchmarks.accuracy.fitted_presets` prints it. Correlations are those of normal scores.
description: Programming on a reasoning model, fitted to a real run; 15 % reach the limit, alike groups, slow rewards.
turns: {quantiles: {0.25: 1, 0.75: 1}, min: 1, max: 1, source: definition}
first_prompt_tokens:
  quantiles: {0.05: 151, 0.1: 176, 0.25: 291, 0.5: 435, 0.75: 622, 0.9: 818, 0.95: 967}
  min: 76
  max: 1777
  source: fit
trajectory_output_tokens:
  quantiles: {0.01: 765, 0.05: 1487, 0.1: 2154, 0.25: 4490, 0.5: 9900, 0.75: 14290, 0.85: 16000}
  min: 390
  max: 16000
  source: fit
group_correlation: {value: 0.84, source: fit}
turns_output_correlation: {value: 0.0, source: "there is one turn"}
payload_correlation: {value: 0.0, source: "there are no tool calls"}
failure_lengthens: {value: 0.0, source: "there are no tool calls"}
reward_probability: {value: 0.5, source: "assumption: the log has no rewards"}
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
  name: unit_tests
  output: {median_weight: 1, sigma: 0}
  failure: 0
  timeout: 0
  timeout_s: 180
  latency_s:
    median: 8
    sigma: 0.95
    min: 0.1
    max: 180
    source: >-
      assumption: log-normal, and scored in parallel. The slowest of 64 then takes as long as the log's ten batches of 64
      did, which is 37 to 125 s with a geometric mean of 74 s
  payload_tokens: {quantiles: {0.25: 0.1, 0.75: 0.1}, min: 0, max: 0, source: "an ended episode returns nothing"}
  source: assumption
