# Data: PolyTrace (Zhou et al., arXiv 2509.25279), Zhou-jiecheng/PolyTrace at 4246156: DAPO on Qwen2.5-32B, 576 prompts x 8.
# "fit" = computed from that log, as `python -m benchmarks.accuracy.fitted_presets` prints it. Correlations are those of normal scores.
description: Mathematics on a base model, fitted to a real run; short responses, rare stragglers, unalike groups.
turns: {quantiles: {0.25: 1, 0.75: 1}, min: 1, max: 1, source: definition}
first_prompt_tokens:
  quantiles: {0.01: 93, 0.1: 108, 0.25: 125, 0.5: 152, 0.75: 183, 0.9: 224, 0.99: 356}
  min: 86
  max: 617
  source: fit
trajectory_output_tokens:
  quantiles: {
    0.01: 8, 0.05: 99, 0.1: 169, 0.25: 296, 0.5: 466, 0.75: 695, 0.9: 1039, 0.95: 1418, 0.99: 2711,
    0.995: 3283, 0.9966: 4425, 0.998: 5330, 0.9988: 5656, 0.9992: 6663, 0.9995: 8948, 0.9999: 10112
  }
  min: 2
  max: 10112
  source: "fit; above 0.99, the k-th longest of n has the rank 1 - (k - 0.5) / n; a longer run would exceed the maximum"
group_correlation: {value: 0.08, source: fit}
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
  name: answer_check
  output: {median_weight: 1, sigma: 0}
  failure: 0
  timeout: 0
  timeout_s: 30
  latency_s: {median: 0.02, sigma: 0.5, min: 0.001, max: 30, source: "assumption: symbolic comparison in process"}
  payload_tokens: {quantiles: {0.25: 0.1, 0.75: 0.1}, min: 0, max: 0, source: "an ended episode returns nothing"}
  source: assumption
