schema_version: 1
stamp:
  gpu: H200
  model: Qwen3-14B
  tp: 2
  dtype: bfloat16
  engine: vllm
  engine_version: 0.26.0
  method: measured
  date: '2026-11-30'
  data:
    grid_q14b_tp2.csv: d441a45955070c61cc7f782b9e7f4b6c247b62287e7be33e6871d2da3c4bff8d
    engine_facts.csv: c49aa85b794f5024d3c71256c509ffbacbedffb23c4868671f419160f7d6a4a4
  engine_from: Qwen3-4B bfloat16 on H200 at tp 1, vllm 0.26.0 (measured)
settings:
  max_num_seqs: 128
  max_num_batched_tokens: 2048
  block_size: 16
  kv_capacity_tokens: 1419536
  max_model_len: 40960
  enable_prefix_caching: true
  capture_tokens: 256
  async_scheduling: true
  blocking_launch: false
coefficients:
  decode_base_s: 0.0056045
  decode_per_seq_s: 1.1374e-05
  decode_per_context_token_s: 1.9333e-08
  prefill_base_s: 0.0036822
  prefill_per_token_s: 2.4881e-05
  graph_host_s: 0.0079092
  eager_host_s: 0.021383
derived:
  prefill_per_attention_s: 6.5739e-10
  host_per_seq_s: 3.75e-05
  admission_s: 0.002
  admission_per_seq_s: 5.9465e-05
  dispersed_kv_factor: 1.3093
  admission_per_token_s: 4.9667e-07
errors:
  decode_mean: 0.0086
  decode_max: 0.0242
  decode_leave_one_out_mean: 0.0139
  prefill_mean: 0.0089
  prefill_max: 0.0337
  prefill_leave_one_out_mean: 0.0299
notes:
- 'prefill_per_attention_s: from FLOPs and the share of peak that attention reaches, not fitted'
- 'host_per_seq_s, admission_s, admission_per_seq_s, dispersed_kv_factor, admission_per_token_s: from the calibration of
  Qwen3-4B bfloat16 on H200 at tp 1, vllm 0.26.0 (measured)'
