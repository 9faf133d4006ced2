schema_version: 1
stamp:
  gpu: H20-3e
  model: Qwen3-14B
  tp: 1
  dtype: bfloat16
  engine: vllm
  engine_version: 0.9.2
  method: measured
  date: '2026-12-30'
  data:
    grid_tp1.csv: 06627601cf3f6b0caf84a4e85804d37328a50c41f3dcb477c3e484e3fa8c5d0c
settings:
  max_num_seqs: 32
  max_num_batched_tokens: 8192
  block_size: 16
  kv_capacity_tokens: 617813
  max_model_len: 24576
  enable_prefix_caching: true
  capture_tokens: 64
  async_scheduling: false
  blocking_launch: false
coefficients:
  decode_base_s: 0.0098261
  decode_per_seq_s: 5.0583e-05
  decode_per_context_token_s: 9.7116e-08
  prefill_base_s: 0.0086955
  prefill_per_token_s: 0.00018556
derived:
  prefill_per_attention_s: 8.7859e-09
  graph_host_s: 0.008
  eager_host_s: 0.0192
  host_per_seq_s: 0.00014
  admission_s: 0.002
  admission_per_seq_s: 0.0001
  dispersed_kv_factor: 1.2
errors:
  decode_mean: 0.0012
  decode_max: 0.0021
  decode_leave_one_out_mean: 0.015
  prefill_mean: 0.0399
  prefill_max: 0.0675
  prefill_leave_one_out_mean: 0.0544
notes:
- 'prefill_per_attention_s: from FLOPs and the share of peak that attention reaches, not fitted'
- 'kv_capacity_tokens: computed, not measured'
