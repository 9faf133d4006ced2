# Data: PolyTrace (Zhou et al., arXiv 2509.25279), Zhou-jiecheng/PolyTrace at 4246156: Search-R1 on Qwen2.5-7B, 512 prompts x 8.
# "fit" = computed from that log, as `python -m benchmarks.accuracy.fitted_presets` prints it. Correlations are those of normal scores.
description: Question answering with a retriever, fitted to a real run; very short turns, so prefill and training weigh most.
turns:
  quantiles: {0.075: 1.5, 0.497: 2.5, 0.841: 3.5, 0.95: 4.5}
  min: 1
  max: 5
  source: "fit: the shares with at most 1, 2, 3 and 4 turns"
first_prompt_tokens:
  quantiles: {0.1: 316, 0.5: 318, 0.9: 321, 0.99: 325}
  min: 316
  max: 328
  source: fit
trajectory_output_tokens:
  quantiles: {
    0.01: 31, 0.05: 64, 0.1: 84, 0.25: 113, 0.5: 152, 0.75: 235, 0.9: 366, 0.95: 468, 0.99: 954,
    0.995: 1156, 0.9979: 1815, 0.9984: 2718, 0.9987: 3000, 0.9996: 3062, 0.9999: 4272
  }
  min: 2
  max: 4272
  source: "fit; above 0.99, the k-th longest of n has the rank 1 - (k - 0.5) / n"
group_correlation: {value: 0.3, source: "fit: that of the output tokens; the turns have 0.21"}
turns_output_correlation: {value: 0.65, source: fit}
payload_correlation: {value: 0.56, source: fit}
failure_lengthens: {value: 0.0, source: "assumption: only 13 calls failed"}
reward_probability: {value: 0.5, source: "assumption: the log has no rewards"}
start_latency_s: {median: 0.01, sigma: 0.1, min: 0.001, max: 1, source: "assumption: no environment to start"}
call_latency_factors: {values: [1, 0.45, 0.08, 0.06], source: "fit: the mean latency of each turn's calls over the first's"}
max_context_tokens: {value: 40960, source: "assumption: the lengths end below it"}
tools:
  - name: search
    mix: 1.0
    output: {median_weight: 1, sigma: 0.6}
    failure: 0.002
    timeout: 0
    timeout_s: 30
    latency_s:
      quantiles: {0.01: 0.028, 0.1: 0.054, 0.25: 0.107, 0.5: 0.324, 0.75: 0.944, 0.9: 1.777, 0.99: 2.778}
      min: 0.023
      max: 3.31
      source: "fit: the slowest call of each first turn"
    payload_tokens:
      quantiles: {0.01: 107, 0.05: 450, 0.25: 491, 0.5: 522, 0.75: 561, 0.9: 914, 0.95: 1038, 0.99: 1470}
      min: 1
      max: 4179
      source: fit
    source: "fit: the rate of failures; assumption: the spread of output tokens between turns"
end:
  name: answer_check
  output: {median_weight: 1.8, sigma: 0.6}
  failure: 0
  timeout: 0
  timeout_s: 30
  latency_s: {median: 0.005, sigma: 0.3, min: 0.001, max: 1, source: "assumption: string comparison"}
  payload_tokens: {quantiles: {0.25: 0.1, 0.75: 0.1}, min: 0, max: 0, source: "an ended episode returns nothing"}
  source: "fit: the last turn's output over an earlier one's; assumption: its spread"
