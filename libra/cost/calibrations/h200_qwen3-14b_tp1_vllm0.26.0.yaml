schema_version: 1
stamp:
  gpu: H200
  model: Qwen3-14B
  tp: 1
  dtype: bfloat16
  engine: vllm
  engine_version: 0.26.0
  method: measured
  date: '2026-11-30'
  data:
    grid_q14b_tp1.csv: e68999b45b96350d40278cac9c16f06c3b32bc4a89ded22b249b84a0b3adcec4
    engine_facts.csv: c49aa85b794f5024d3c71256c509ffbacbedffb23c4868671f419160f7d6a4a4
  engine_from: Qwen3-4B bfloat16 on H200 at tp 1, vllm 0.26.0 (measured)
settings:
  max_num_seqs: 128
  max_num_batched_tokens: 2048
  block_size: 16
  kv_capacity_tokens: 614864
  max_model_len: 40960
  enable_prefix_caching: true
  capture_tokens: 256
  async_scheduling: true
  blocking_launch: true
coefficients:
  decode_base_s: 0.0084655
  decode_per_seq_s: 1.3786e-05
  decode_per_context_token_s: 3.5912e-08
  prefill_base_s: 0.0062577
  prefill_per_token_s: 3.8254e-05
derived:
  prefill_per_attention_s: 1.3148e-09
  graph_host_s: 0.007668
  eager_host_s: 0.018738
  host_per_seq_s: 0.000125
  admission_s: 0.002
  admission_per_seq_s: 5.9465e-05
  dispersed_kv_factor: 1.3093
  admission_per_token_s: 4.9667e-07
errors:
  decode_mean: 0.0085
  decode_max: 0.0275
  decode_leave_one_out_mean: 0.012
  prefill_mean: 0.0308
  prefill_max: 0.0693
  prefill_leave_one_out_mean: 0.061
notes:
- 'prefill_per_attention_s: from FLOPs and the share of peak that attention reaches, not fitted'
- 'host_per_seq_s, admission_s, admission_per_seq_s, dispersed_kv_factor, admission_per_token_s: from the calibration of
  Qwen3-4B bfloat16 on H200 at tp 1, vllm 0.26.0 (measured)'
