# Coefficients of ReplicaCost, in seconds; made by tools.operator_tables.fit_tables
# decode_mean_error: mean absolute relative error of the decode fit; the one prefill row is met.
entries:
- gpu: A100
  model: Qwen3-14B
  tp: 1
  decode_base_s: 0.020077
  decode_per_seq_s: 1.1636e-05
  decode_per_context_token_s: 1.0839e-07
  prefill_base_s: 0.020077
  prefill_per_token_s: 9.7149e-05
  prefill_per_attention_s: 4.1677e-09
  decode_mean_error: 0.0142
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.14.0, bf16, static modes), own queries
- gpu: A100
  model: Qwen3-14B
  tp: 2
  decode_base_s: 0.011955
  decode_per_seq_s: 3.2311e-05
  decode_per_context_token_s: 4.8401e-08
  prefill_base_s: 0.011955
  prefill_per_token_s: 5.6124e-05
  prefill_per_attention_s: 2.0838e-09
  decode_mean_error: 0.0097
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.14.0, bf16, static modes), own queries
- gpu: A100
  model: Qwen3-14B
  tp: 4
  decode_base_s: 0.0070487
  decode_per_seq_s: 3.6457e-05
  decode_per_context_token_s: 2.5029e-08
  prefill_base_s: 0.0070487
  prefill_per_token_s: 3.5576e-05
  prefill_per_attention_s: 1.0419e-09
  decode_mean_error: 0.0151
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.14.0, bf16, static modes), own queries
- gpu: A100
  model: Qwen3-14B
  tp: 8
  decode_base_s: 0.0050433
  decode_per_seq_s: 1.7206e-05
  decode_per_context_token_s: 1.3971e-08
  prefill_base_s: 0.0050433
  prefill_per_token_s: 2.3722e-05
  prefill_per_attention_s: 5.2096e-10
  decode_mean_error: 0.0357
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.14.0, bf16, static modes), own queries
- gpu: A100
  model: Qwen3-30B-A3B
  tp: 1
  decode_base_s: 0.0046076
  decode_per_seq_s: 3.1895e-05
  decode_per_context_token_s: 6.0769e-08
  prefill_base_s: 0.0046076
  prefill_per_token_s: 4.0039e-05
  prefill_per_attention_s: 4.001e-09
  experts_s: 0.031381
  decode_mean_error: 0.0095
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.14.0, bf16, static modes), own queries
- gpu: A100
  model: Qwen3-30B-A3B
  tp: 2
  decode_base_s: 0.0044227
  decode_per_seq_s: 8.4769e-06
  decode_per_context_token_s: 3.304e-08
  prefill_base_s: 0.0044227
  prefill_per_token_s: 2.3702e-05
  prefill_per_attention_s: 2.0005e-09
  experts_s: 0.018327
  decode_mean_error: 0.0156
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.14.0, bf16, static modes), own queries
- gpu: A100
  model: Qwen3-30B-A3B
  tp: 4
  decode_base_s: 0.0037945
  decode_per_seq_s: 2.3849e-05
  decode_per_context_token_s: 1.7104e-08
  prefill_base_s: 0.0037945
  prefill_per_token_s: 1.458e-05
  prefill_per_attention_s: 1.0002e-09
  experts_s: 0.0084486
  decode_mean_error: 0.0435
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.14.0, bf16, static modes), own queries
- gpu: A100
  model: Qwen3-4B
  tp: 1
  decode_base_s: 0.007256
  decode_per_seq_s: 0.0
  decode_per_context_token_s: 1.0054e-07
  prefill_base_s: 0.007256
  prefill_per_token_s: 3.088e-05
  prefill_per_attention_s: 3.0007e-09
  decode_mean_error: 0.0447
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.14.0, bf16, static modes), own queries
- gpu: A100
  model: Qwen3-4B
  tp: 2
  decode_base_s: 0.0049208
  decode_per_seq_s: 1.5465e-05
  decode_per_context_token_s: 4.2939e-08
  prefill_base_s: 0.0049208
  prefill_per_token_s: 1.9269e-05
  prefill_per_attention_s: 1.5004e-09
  decode_mean_error: 0.0117
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.14.0, bf16, static modes), own queries
- gpu: A100
  model: Qwen3-4B
  tp: 4
  decode_base_s: 0.0035736
  decode_per_seq_s: 2.0132e-05
  decode_per_context_token_s: 2.1977e-08
  prefill_base_s: 0.0035736
  prefill_per_token_s: 1.2438e-05
  prefill_per_attention_s: 7.5018e-10
  decode_mean_error: 0.0331
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.14.0, bf16, static modes), own queries
- gpu: A100
  model: Qwen3-4B
  tp: 8
  decode_base_s: 0.0035007
  decode_per_seq_s: 5.6746e-06
  decode_per_context_token_s: 1.1678e-08
  prefill_base_s: 0.0035007
  prefill_per_token_s: 9.1999e-06
  prefill_per_attention_s: 3.7509e-10
  decode_mean_error: 0.0555
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.14.0, bf16, static modes), own queries
- gpu: A100
  model: Qwen3-8B
  tp: 1
  decode_base_s: 0.012147
  decode_per_seq_s: 0.0
  decode_per_context_token_s: 1.0238e-07
  prefill_base_s: 0.012147
  prefill_per_token_s: 5.559e-05
  prefill_per_attention_s: 3.0007e-09
  decode_mean_error: 0.035
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.14.0, bf16, static modes), own queries
- gpu: A100
  model: Qwen3-8B
  tp: 2
  decode_base_s: 0.0071153
  decode_per_seq_s: 2.3908e-05
  decode_per_context_token_s: 4.3081e-08
  prefill_base_s: 0.0071153
  prefill_per_token_s: 3.3586e-05
  prefill_per_attention_s: 1.5004e-09
  decode_mean_error: 0.0062
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.14.0, bf16, static modes), own queries
- gpu: A100
  model: Qwen3-8B
  tp: 4
  decode_base_s: 0.0047224
  decode_per_seq_s: 2.6761e-05
  decode_per_context_token_s: 2.1843e-08
  prefill_base_s: 0.0047224
  prefill_per_token_s: 2.1451e-05
  prefill_per_attention_s: 7.5018e-10
  decode_mean_error: 0.0272
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.14.0, bf16, static modes), own queries
- gpu: A100
  model: Qwen3-8B
  tp: 8
  decode_base_s: 0.0036812
  decode_per_seq_s: 1.2105e-05
  decode_per_context_token_s: 1.2646e-08
  prefill_base_s: 0.0036812
  prefill_per_token_s: 1.4988e-05
  prefill_per_attention_s: 3.7509e-10
  decode_mean_error: 0.0446
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.14.0, bf16, static modes), own queries
- gpu: A800
  model: Qwen3-14B
  tp: 1
  decode_base_s: 0.020077
  decode_per_seq_s: 1.1636e-05
  decode_per_context_token_s: 1.0839e-07
  prefill_base_s: 0.020077
  prefill_per_token_s: 9.7149e-05
  prefill_per_attention_s: 4.1677e-09
  decode_mean_error: 0.0142
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.14.0, bf16, static modes), own queries; A100 rows with all-reduce
    traffic on 200 instead of 300 GB/s NVLink
- gpu: A800
  model: Qwen3-14B
  tp: 2
  decode_base_s: 0.011955
  decode_per_seq_s: 3.3676e-05
  decode_per_context_token_s: 4.8401e-08
  prefill_base_s: 0.011955
  prefill_per_token_s: 5.7489e-05
  prefill_per_attention_s: 2.0838e-09
  decode_mean_error: 0.0097
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.14.0, bf16, static modes), own queries; A100 rows with all-reduce
    traffic on 200 instead of 300 GB/s NVLink
- gpu: A800
  model: Qwen3-14B
  tp: 4
  decode_base_s: 0.0070487
  decode_per_seq_s: 3.8505e-05
  decode_per_context_token_s: 2.5029e-08
  prefill_base_s: 0.0070487
  prefill_per_token_s: 3.7624e-05
  prefill_per_attention_s: 1.0419e-09
  decode_mean_error: 0.0151
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.14.0, bf16, static modes), own queries; A100 rows with all-reduce
    traffic on 200 instead of 300 GB/s NVLink
- gpu: A800
  model: Qwen3-14B
  tp: 8
  decode_base_s: 0.0050433
  decode_per_seq_s: 1.9595e-05
  decode_per_context_token_s: 1.3971e-08
  prefill_base_s: 0.0050433
  prefill_per_token_s: 2.6111e-05
  prefill_per_attention_s: 5.2096e-10
  decode_mean_error: 0.0357
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.14.0, bf16, static modes), own queries; A100 rows with all-reduce
    traffic on 200 instead of 300 GB/s NVLink
- gpu: A800
  model: Qwen3-30B-A3B
  tp: 1
  decode_base_s: 0.0046076
  decode_per_seq_s: 3.1895e-05
  decode_per_context_token_s: 6.0769e-08
  prefill_base_s: 0.0046076
  prefill_per_token_s: 4.0039e-05
  prefill_per_attention_s: 4.001e-09
  experts_s: 0.031381
  decode_mean_error: 0.0095
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.14.0, bf16, static modes), own queries; A100 rows with all-reduce
    traffic on 200 instead of 300 GB/s NVLink
- gpu: A800
  model: Qwen3-30B-A3B
  tp: 2
  decode_base_s: 0.0044227
  decode_per_seq_s: 9.1323e-06
  decode_per_context_token_s: 3.304e-08
  prefill_base_s: 0.0044227
  prefill_per_token_s: 2.4357e-05
  prefill_per_attention_s: 2.0005e-09
  experts_s: 0.018327
  decode_mean_error: 0.0156
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.14.0, bf16, static modes), own queries; A100 rows with all-reduce
    traffic on 200 instead of 300 GB/s NVLink
- gpu: A800
  model: Qwen3-30B-A3B
  tp: 4
  decode_base_s: 0.0037945
  decode_per_seq_s: 2.4832e-05
  decode_per_context_token_s: 1.7104e-08
  prefill_base_s: 0.0037945
  prefill_per_token_s: 1.5563e-05
  prefill_per_attention_s: 1.0002e-09
  experts_s: 0.0084486
  decode_mean_error: 0.0435
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.14.0, bf16, static modes), own queries; A100 rows with all-reduce
    traffic on 200 instead of 300 GB/s NVLink
- gpu: A800
  model: Qwen3-4B
  tp: 1
  decode_base_s: 0.007256
  decode_per_seq_s: 0.0
  decode_per_context_token_s: 1.0054e-07
  prefill_base_s: 0.007256
  prefill_per_token_s: 3.088e-05
  prefill_per_attention_s: 3.0007e-09
  decode_mean_error: 0.0447
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.14.0, bf16, static modes), own queries; A100 rows with all-reduce
    traffic on 200 instead of 300 GB/s NVLink
- gpu: A800
  model: Qwen3-4B
  tp: 2
  decode_base_s: 0.0049208
  decode_per_seq_s: 1.6079e-05
  decode_per_context_token_s: 4.2939e-08
  prefill_base_s: 0.0049208
  prefill_per_token_s: 1.9883e-05
  prefill_per_attention_s: 1.5004e-09
  decode_mean_error: 0.0117
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.14.0, bf16, static modes), own queries; A100 rows with all-reduce
    traffic on 200 instead of 300 GB/s NVLink
- gpu: A800
  model: Qwen3-4B
  tp: 4
  decode_base_s: 0.0035736
  decode_per_seq_s: 2.1054e-05
  decode_per_context_token_s: 2.1977e-08
  prefill_base_s: 0.0035736
  prefill_per_token_s: 1.336e-05
  prefill_per_attention_s: 7.5018e-10
  decode_mean_error: 0.0331
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.14.0, bf16, static modes), own queries; A100 rows with all-reduce
    traffic on 200 instead of 300 GB/s NVLink
- gpu: A800
  model: Qwen3-4B
  tp: 8
  decode_base_s: 0.0035007
  decode_per_seq_s: 6.7498e-06
  decode_per_context_token_s: 1.1678e-08
  prefill_base_s: 0.0035007
  prefill_per_token_s: 1.0275e-05
  prefill_per_attention_s: 3.7509e-10
  decode_mean_error: 0.0555
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.14.0, bf16, static modes), own queries; A100 rows with all-reduce
    traffic on 200 instead of 300 GB/s NVLink
- gpu: A800
  model: Qwen3-8B
  tp: 1
  decode_base_s: 0.012147
  decode_per_seq_s: 0.0
  decode_per_context_token_s: 1.0238e-07
  prefill_base_s: 0.012147
  prefill_per_token_s: 5.559e-05
  prefill_per_attention_s: 3.0007e-09
  decode_mean_error: 0.035
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.14.0, bf16, static modes), own queries; A100 rows with all-reduce
    traffic on 200 instead of 300 GB/s NVLink
- gpu: A800
  model: Qwen3-8B
  tp: 2
  decode_base_s: 0.0071153
  decode_per_seq_s: 2.4891e-05
  decode_per_context_token_s: 4.3081e-08
  prefill_base_s: 0.0071153
  prefill_per_token_s: 3.4569e-05
  prefill_per_attention_s: 1.5004e-09
  decode_mean_error: 0.0062
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.14.0, bf16, static modes), own queries; A100 rows with all-reduce
    traffic on 200 instead of 300 GB/s NVLink
- gpu: A800
  model: Qwen3-8B
  tp: 4
  decode_base_s: 0.0047224
  decode_per_seq_s: 2.8236e-05
  decode_per_context_token_s: 2.1843e-08
  prefill_base_s: 0.0047224
  prefill_per_token_s: 2.2926e-05
  prefill_per_attention_s: 7.5018e-10
  decode_mean_error: 0.0272
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.14.0, bf16, static modes), own queries; A100 rows with all-reduce
    traffic on 200 instead of 300 GB/s NVLink
- gpu: A800
  model: Qwen3-8B
  tp: 8
  decode_base_s: 0.0036812
  decode_per_seq_s: 1.3825e-05
  decode_per_context_token_s: 1.2646e-08
  prefill_base_s: 0.0036812
  prefill_per_token_s: 1.6708e-05
  prefill_per_attention_s: 3.7509e-10
  decode_mean_error: 0.0446
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.14.0, bf16, static modes), own queries; A100 rows with all-reduce
    traffic on 200 instead of 300 GB/s NVLink
- gpu: H100
  model: Qwen3-14B
  tp: 1
  decode_base_s: 0.010956
  decode_per_seq_s: 2.049e-05
  decode_per_context_token_s: 5.1701e-08
  prefill_base_s: 0.010956
  prefill_per_token_s: 3.7373e-05
  prefill_per_attention_s: 1.3148e-09
  decode_mean_error: 0.0143
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.24.0, bf16, static modes), own queries
- gpu: H100
  model: Qwen3-14B
  tp: 2
  decode_base_s: 0.0064397
  decode_per_seq_s: 1.377e-05
  decode_per_context_token_s: 2.6483e-08
  prefill_base_s: 0.0064397
  prefill_per_token_s: 2.3305e-05
  prefill_per_attention_s: 6.5739e-10
  decode_mean_error: 0.0169
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.24.0, bf16, static modes), own queries
- gpu: H100
  model: Qwen3-14B
  tp: 4
  decode_base_s: 0.0042169
  decode_per_seq_s: 1.2621e-05
  decode_per_context_token_s: 1.3423e-08
  prefill_base_s: 0.0042169
  prefill_per_token_s: 1.4261e-05
  prefill_per_attention_s: 3.287e-10
  decode_mean_error: 0.0203
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.24.0, bf16, static modes), own queries
- gpu: H100
  model: Qwen3-14B
  tp: 8
  decode_base_s: 0.0030983
  decode_per_seq_s: 9.2338e-06
  decode_per_context_token_s: 7.3075e-09
  prefill_base_s: 0.0030983
  prefill_per_token_s: 9.7759e-06
  prefill_per_attention_s: 1.6435e-10
  decode_mean_error: 0.0118
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.24.0, bf16, static modes), own queries
- gpu: H100
  model: Qwen3-30B-A3B
  tp: 1
  decode_base_s: 0.0034243
  decode_per_seq_s: 2.1514e-05
  decode_per_context_token_s: 3.0593e-08
  prefill_base_s: 0.0034243
  prefill_per_token_s: 1.0906e-05
  prefill_per_attention_s: 1.2622e-09
  experts_s: 0.018098
  decode_mean_error: 0.0072
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.24.0, bf16, static modes), own queries
- gpu: H100
  model: Qwen3-30B-A3B
  tp: 2
  decode_base_s: 0.0030524
  decode_per_seq_s: 1.1005e-05
  decode_per_context_token_s: 1.564e-08
  prefill_base_s: 0.0030524
  prefill_per_token_s: 8.1881e-06
  prefill_per_attention_s: 6.3109e-10
  experts_s: 0.0097804
  decode_mean_error: 0.001
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.24.0, bf16, static modes), own queries
- gpu: H100
  model: Qwen3-30B-A3B
  tp: 4
  decode_base_s: 0.0030317
  decode_per_seq_s: 1.582e-05
  decode_per_context_token_s: 8.763e-09
  prefill_base_s: 0.0030317
  prefill_per_token_s: 7.1093e-06
  prefill_per_attention_s: 3.1555e-10
  experts_s: 0.0048297
  decode_mean_error: 0.0091
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.24.0, bf16, static modes), own queries
- gpu: H100
  model: Qwen3-30B-A3B
  tp: 8
  decode_base_s: 0.0030979
  decode_per_seq_s: 4.7922e-06
  decode_per_context_token_s: 8.6681e-09
  prefill_base_s: 0.0030979
  prefill_per_token_s: 6.2136e-06
  prefill_per_attention_s: 1.5777e-10
  experts_s: 0.0035316
  decode_mean_error: 0.0061
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.24.0, bf16, static modes), own queries
- gpu: H100
  model: Qwen3-4B
  tp: 1
  decode_base_s: 0.0042366
  decode_per_seq_s: 4.0952e-06
  decode_per_context_token_s: 4.6528e-08
  prefill_base_s: 0.0042366
  prefill_per_token_s: 1.0716e-05
  prefill_per_attention_s: 9.4664e-10
  decode_mean_error: 0.0122
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.24.0, bf16, static modes), own queries
- gpu: H100
  model: Qwen3-4B
  tp: 2
  decode_base_s: 0.0029035
  decode_per_seq_s: 6.5714e-06
  decode_per_context_token_s: 2.3331e-08
  prefill_base_s: 0.0029035
  prefill_per_token_s: 7.3017e-06
  prefill_per_attention_s: 4.7332e-10
  decode_mean_error: 0.0127
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.24.0, bf16, static modes), own queries
- gpu: H100
  model: Qwen3-4B
  tp: 4
  decode_base_s: 0.002333
  decode_per_seq_s: 6.6683e-06
  decode_per_context_token_s: 1.1669e-08
  prefill_base_s: 0.002333
  prefill_per_token_s: 5.1863e-06
  prefill_per_attention_s: 2.3666e-10
  decode_mean_error: 0.0024
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.24.0, bf16, static modes), own queries
- gpu: H100
  model: Qwen3-4B
  tp: 8
  decode_base_s: 0.0020795
  decode_per_seq_s: 4.457e-06
  decode_per_context_token_s: 6.2672e-09
  prefill_base_s: 0.0020795
  prefill_per_token_s: 3.8914e-06
  prefill_per_attention_s: 1.1833e-10
  decode_mean_error: 0.0191
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.24.0, bf16, static modes), own queries
- gpu: H100
  model: Qwen3-8B
  tp: 1
  decode_base_s: 0.006487
  decode_per_seq_s: 7.9219e-06
  decode_per_context_token_s: 4.7104e-08
  prefill_base_s: 0.006487
  prefill_per_token_s: 2.017e-05
  prefill_per_attention_s: 9.4664e-10
  decode_mean_error: 0.0185
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.24.0, bf16, static modes), own queries
- gpu: H100
  model: Qwen3-8B
  tp: 2
  decode_base_s: 0.004152
  decode_per_seq_s: 8.4597e-06
  decode_per_context_token_s: 2.3417e-08
  prefill_base_s: 0.004152
  prefill_per_token_s: 1.3117e-05
  prefill_per_attention_s: 4.7332e-10
  decode_mean_error: 0.0103
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.24.0, bf16, static modes), own queries
- gpu: H100
  model: Qwen3-8B
  tp: 4
  decode_base_s: 0.0029592
  decode_per_seq_s: 8.4915e-06
  decode_per_context_token_s: 1.1984e-08
  prefill_base_s: 0.0029592
  prefill_per_token_s: 8.6906e-06
  prefill_per_attention_s: 2.3666e-10
  decode_mean_error: 0.0133
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.24.0, bf16, static modes), own queries
- gpu: H100
  model: Qwen3-8B
  tp: 8
  decode_base_s: 0.0024204
  decode_per_seq_s: 6.3799e-06
  decode_per_context_token_s: 6.4982e-09
  prefill_base_s: 0.0024204
  prefill_per_token_s: 6.3737e-06
  prefill_per_attention_s: 1.1833e-10
  decode_mean_error: 0.0068
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.24.0, bf16, static modes), own queries
- gpu: H200
  model: Qwen3-14B
  tp: 1
  decode_base_s: 0.0086145
  decode_per_seq_s: 1.0273e-05
  decode_per_context_token_s: 3.6645e-08
  prefill_base_s: 0.0086145
  prefill_per_token_s: 3.9367e-05
  prefill_per_attention_s: 1.3148e-09
  decode_mean_error: 0.008
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.24.0, bf16, static modes), own queries
- gpu: H200
  model: Qwen3-14B
  tp: 2
  decode_base_s: 0.0052753
  decode_per_seq_s: 9.5845e-06
  decode_per_context_token_s: 1.8678e-08
  prefill_base_s: 0.0052753
  prefill_per_token_s: 2.2956e-05
  prefill_per_attention_s: 6.5739e-10
  decode_mean_error: 0.0074
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.24.0, bf16, static modes), own queries
- gpu: H200
  model: Qwen3-14B
  tp: 4
  decode_base_s: 0.0036038
  decode_per_seq_s: 1.0408e-05
  decode_per_context_token_s: 9.6616e-09
  prefill_base_s: 0.0036038
  prefill_per_token_s: 1.3985e-05
  prefill_per_attention_s: 3.287e-10
  decode_mean_error: 0.015
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.24.0, bf16, static modes), own queries
- gpu: H200
  model: Qwen3-14B
  tp: 8
  decode_base_s: 0.0028474
  decode_per_seq_s: 7.7343e-06
  decode_per_context_token_s: 5.2942e-09
  prefill_base_s: 0.0028474
  prefill_per_token_s: 9.1252e-06
  prefill_per_attention_s: 1.6435e-10
  decode_mean_error: 0.0147
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.24.0, bf16, static modes), own queries
- gpu: H200
  model: Qwen3-30B-A3B
  tp: 1
  decode_base_s: 0.0031656
  decode_per_seq_s: 1.1653e-05
  decode_per_context_token_s: 2.2016e-08
  prefill_base_s: 0.0031656
  prefill_per_token_s: 9.7221e-06
  prefill_per_attention_s: 1.2622e-09
  experts_s: 0.013271
  decode_mean_error: 0.0008
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.24.0, bf16, static modes), own queries
- gpu: H200
  model: Qwen3-30B-A3B
  tp: 2
  decode_base_s: 0.0033815
  decode_per_seq_s: 1.462e-05
  decode_per_context_token_s: 1.1154e-08
  prefill_base_s: 0.0033815
  prefill_per_token_s: 7.9462e-06
  prefill_per_attention_s: 6.3109e-10
  experts_s: 0.0065892
  decode_mean_error: 0.0044
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.24.0, bf16, static modes), own queries
- gpu: H200
  model: Qwen3-30B-A3B
  tp: 4
  decode_base_s: 0.0032735
  decode_per_seq_s: 1.685e-05
  decode_per_context_token_s: 6.2366e-09
  prefill_base_s: 0.0032735
  prefill_per_token_s: 6.5992e-06
  prefill_per_attention_s: 3.1555e-10
  experts_s: 0.0030139
  decode_mean_error: 0.0089
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.24.0, bf16, static modes), own queries
- gpu: H200
  model: Qwen3-30B-A3B
  tp: 8
  decode_base_s: 0.0032165
  decode_per_seq_s: 7.8125e-06
  decode_per_context_token_s: 6.2414e-09
  prefill_base_s: 0.0032165
  prefill_per_token_s: 5.8194e-06
  prefill_per_attention_s: 1.5777e-10
  experts_s: 0.0020953
  decode_mean_error: 0.0093
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.24.0, bf16, static modes), own queries
- gpu: H200
  model: Qwen3-4B
  tp: 1
  decode_base_s: 0.0034197
  decode_per_seq_s: 7.8376e-06
  decode_per_context_token_s: 3.2915e-08
  prefill_base_s: 0.0034197
  prefill_per_token_s: 1.0816e-05
  prefill_per_attention_s: 9.4664e-10
  decode_mean_error: 0.0128
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.24.0, bf16, static modes), own queries
- gpu: H200
  model: Qwen3-4B
  tp: 2
  decode_base_s: 0.0026391
  decode_per_seq_s: 6.1073e-06
  decode_per_context_token_s: 1.6434e-08
  prefill_base_s: 0.0026391
  prefill_per_token_s: 7.0661e-06
  prefill_per_attention_s: 4.7332e-10
  decode_mean_error: 0.0036
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.24.0, bf16, static modes), own queries
- gpu: H200
  model: Qwen3-4B
  tp: 4
  decode_base_s: 0.0022919
  decode_per_seq_s: 4.9905e-06
  decode_per_context_token_s: 8.2939e-09
  prefill_base_s: 0.0022919
  prefill_per_token_s: 4.8023e-06
  prefill_per_attention_s: 2.3666e-10
  decode_mean_error: 0.0125
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.24.0, bf16, static modes), own queries
- gpu: H200
  model: Qwen3-4B
  tp: 8
  decode_base_s: 0.0020805
  decode_per_seq_s: 3.9333e-06
  decode_per_context_token_s: 4.5374e-09
  prefill_base_s: 0.0020805
  prefill_per_token_s: 3.5743e-06
  prefill_per_attention_s: 1.1833e-10
  decode_mean_error: 0.0179
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.24.0, bf16, static modes), own queries
- gpu: H200
  model: Qwen3-8B
  tp: 1
  decode_base_s: 0.0051234
  decode_per_seq_s: 1.0629e-05
  decode_per_context_token_s: 3.295e-08
  prefill_base_s: 0.0051234
  prefill_per_token_s: 2.0123e-05
  prefill_per_attention_s: 9.4664e-10
  decode_mean_error: 0.0074
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.24.0, bf16, static modes), own queries
- gpu: H200
  model: Qwen3-8B
  tp: 2
  decode_base_s: 0.0035692
  decode_per_seq_s: 7.1985e-06
  decode_per_context_token_s: 1.659e-08
  prefill_base_s: 0.0035692
  prefill_per_token_s: 1.2075e-05
  prefill_per_attention_s: 4.7332e-10
  decode_mean_error: 0.0076
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.24.0, bf16, static modes), own queries
- gpu: H200
  model: Qwen3-8B
  tp: 4
  decode_base_s: 0.002698
  decode_per_seq_s: 7.2531e-06
  decode_per_context_token_s: 8.5578e-09
  prefill_base_s: 0.002698
  prefill_per_token_s: 8.17e-06
  prefill_per_attention_s: 2.3666e-10
  decode_mean_error: 0.01
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.24.0, bf16, static modes), own queries
- gpu: H200
  model: Qwen3-8B
  tp: 8
  decode_base_s: 0.0022627
  decode_per_seq_s: 6.0862e-06
  decode_per_context_token_s: 4.8033e-09
  prefill_base_s: 0.0022627
  prefill_per_token_s: 5.9255e-06
  prefill_per_attention_s: 1.1833e-10
  decode_mean_error: 0.0163
  source: aiconfigurator-core 0.12.0 tables (vLLM 0.24.0, bf16, static modes), own queries
