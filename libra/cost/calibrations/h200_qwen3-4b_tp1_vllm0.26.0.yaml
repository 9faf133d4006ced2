schema_version: 1
stamp:
  gpu: H200
  model: Qwen3-4B
  tp: 1
  dtype: bfloat16
  engine: vllm
  engine_version: 0.26.0
  method: measured
  date: '2026-11-30'
  data:
    grid_q4b_tp1.csv: addcb93a28ea885a957e1fccbf8126f3c5aaf7b87851962d061297134759496e
    mixed_q4b_tp1.csv: 45c3e1bedc4e53034db79f0c58f8f3b816c74eb5a31b7f2490cc2de4534db4a8
    engine_facts.csv: c49aa85b794f5024d3c71256c509ffbacbedffb23c4868671f419160f7d6a4a4
    trace_q4b_tp1_terminalbench_c64.csv: 8978a68e775aa9e6ec777aeb2538197157cf4716d7ca60372400cec897265b1e
  development_trace: trace_q4b_tp1_terminalbench_c64.csv
settings:
  max_num_seqs: 128
  max_num_batched_tokens: 2048
  block_size: 16
  kv_capacity_tokens: 833824
  max_model_len: 40960
  enable_prefix_caching: true
  capture_tokens: 256
  async_scheduling: true
  blocking_launch: true
coefficients:
  decode_base_s: 0.0036764
  decode_per_seq_s: 8.5078e-06
  decode_per_context_token_s: 3.2959e-08
  prefill_base_s: 0.0026811
  prefill_per_token_s: 1.1549e-05
  graph_host_s: 0.0069012
  eager_host_s: 0.016864
  host_per_seq_s: 0.000125
  admission_per_seq_s: 5.9465e-05
  dispersed_kv_factor: 1.3093
derived:
  prefill_per_attention_s: 9.4664e-10
  admission_s: 0.002
  admission_per_token_s: 4.9667e-07
errors:
  decode_mean: 0.0216
  decode_max: 0.0782
  decode_leave_one_out_mean: 0.0233
  prefill_mean: 0.0125
  prefill_max: 0.0646
  prefill_leave_one_out_mean: 0.0148
  mixed_mean: 0.0559
  trace_makespan_s: -0.0128
  trace_mean_latency_s: 0.0134
  trace_p50_latency_s: -0.0131
  trace_p95_latency_s: 0.0222
  trace_mean_tpot_s: -0.0077
  trace_mean_ttft_s: -0.0432
  trace_p50_ttft_s: 0.0022
notes:
- 'prefill_per_attention_s: from FLOPs and the share of peak that attention reaches, not fitted'
- 'admission_per_token_s: the slope of the warm prefix rows, which no other fit uses'
