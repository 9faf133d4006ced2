#!/usr/bin/env bash
# Stands for PY in benchmarks/gpu/jobs.sh, and shrinks each job to what the stand-in GPU runs in a minute or two.
# JOBS_VENV names another environment than .venv-gpu, such as one that adds TRL.
SMALL=(model_arch_config=null total_steps=3 batch_size=8 n_samples=4 max_concurrent_rollouts=8
  executor.sampling.max_new_tokens=4 executor.checkpoint.interval_steps=1
  executor.evaluation.max_tasks=4 executor.evaluation.interval_steps=3 executor.trainer.micro_batch_size=1
  heterogeneous_rollout.max_model_len=256 executor.trainer.max_seq_length_tokens=256
  heterogeneous_rollout.engine.max_num_seqs=8 heterogeneous_rollout.engine.max_num_batched_tokens=512)
case "$*" in
  "-m executor run "* | *" --phases learn "*) set -- "$@" "${SMALL[@]/#/--set=}" ;;
  *" --phases trl "*) set -- "$@" --model-shape tiny --trl-micro-batch-size 4 8 --trl-without-liger ;;
  # An agent's sequences are too long for Triton's interpreter.
  *" e2e --agent "* | *" --phases choices "*) set -- "$@" --model-shape tiny --set executor.trainer.custom_kernels=false ;;
  "-m benchmarks.gpu.trainer."*) set -- "$@" --tiny ;;
  "-m benchmarks.gpu "*) set -- "$@" --model-shape tiny ;;
esac
exec "${JOBS_VENV:-$(dirname "$0")/../../../.venv-gpu}/bin/python" "$@"
