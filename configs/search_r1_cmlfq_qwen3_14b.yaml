# Export MODEL_PATH, SEARCH_R1_DATA and SEARXNG_URL. Without a data set the job answers generated toy questions.
base_config: base/cluster_24gpu.yaml
name: search_r1_cmlfq_qwen3_14b
description: Question answering with search (Search-R1) and C-MLFQ on 24 GPUs.
hardware_config: H200
model_arch_config: Qwen3-14B # follows MODEL_PATH
trainer: {train_tp_size: 4, train_pp_size: 1}
workload:
  kind: environment
  # SearXNG gets 20 requests a second, and the GPUs could use more. If its engines allow that, raise
  # searxng.max_requests_per_s (docs/reference/waits.md).
  # num_tasks: generated tasks, while no data set is given
  environment: {kind: search_r1, dialogue: {max_turns: 5}, num_tasks: 64}
executor:
  sampling: {max_new_tokens: 2048}
  # Four engines of TP 4, started by hand; VLLM_ENDPOINTS names others. `--launcher local|slurm` starts its own.
  launcher: static
  engines:
    endpoints: ["http://127.0.0.1:8000", "http://127.0.0.1:8001", "http://127.0.0.1:8002", "http://127.0.0.1:8003"]
