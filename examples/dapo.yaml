# The DAPO-Math job with the DAPO algorithm in the place of plain GRPO. Export MODEL_PATH and DAPO_MATH_PATH.
# docs/how-to/training.md explains the settings.
base_config: ../configs/dapo_math_cmlfq_qwen3_4b.yaml
name: dapo
description: DAPO on DAPO-Math-17K, with dynamic sampling, a length penalty and mini-batches, on 24 GPUs.
workload:
  environment: {data_path: ../data/dapo-math-17k.parquet} # unless DAPO_MATH_PATH names it
policies:
  training: {dynamic_sampling: true}
executor:
  overlong: {penalty: 1.0, buffer_fraction: 0.2, mask: true}
  trainer:
    grpo: {clip: 0.2, clip_high: 0.28, loss_aggregation: token_mean, mini_batches: 4}
