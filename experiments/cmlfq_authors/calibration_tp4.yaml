schema_version: 1
stamp:
  gpu: H20-3e
  model: Qwen3-14B
  tp: 4
  dtype: bfloat16
  engine: vllm
  engine_version: 0.9.2
  method: measured
  date: '2026-12-30'
  data:
    grid_tp4.csv: d491a91057c63bf121a111e740a401a2a88164d2c2e8dcd6234f508e14d1b88d
settings:
  max_num_seqs: 32
  max_num_batched_tokens: 8192
  block_size: 16
  kv_capacity_tokens: 3012086
  max_model_len: 24576
  enable_prefix_caching: true
  capture_tokens: 64
  async_scheduling: false
  blocking_launch: false
coefficients:
  decode_base_s: 0.0054628
  decode_per_context_token_s: 4.0637e-08
  prefill_base_s: 0.0045071
  prefill_per_token_s: 5.42e-05
derived:
  decode_per_seq_s: 2.6507e-05
  prefill_per_attention_s: 2.1965e-09
  graph_host_s: 0.008
  eager_host_s: 0.0192
  host_per_seq_s: 4.2e-05
  admission_s: 0.002
  admission_per_seq_s: 0.0001
  dispersed_kv_factor: 1.2
errors:
  decode_mean: 0.0155
  decode_max: 0.0306
  decode_leave_one_out_mean: 0.0448
  prefill_mean: 0.0372
  prefill_max: 0.0578
  prefill_leave_one_out_mean: 0.0517
notes:
- 'prefill_per_attention_s: from FLOPs and the share of peak that attention reaches, not fitted'
- 'kv_capacity_tokens: computed, not measured'
