#!/bin/bash
# DAPO-Math-17K with C-MLFQ on three nodes (docs/reference/cluster_manual.md). Submit it from the repository's root.
# Arguments go to `executor run`: `--out runs/dapo_math-JOB` goes on with an earlier job's run.
#SBATCH --job-name=dapo_math
#SBATCH --nodes=3 --ntasks-per-node=1 --gres=gpu:8 --exclusive --mem=0 --time=24:00:00
#SBATCH --no-kill --requeue --open-mode=append --signal=B:USR1@900
# Without an active environment, take that of `make install-gpu`, or else that of `make install-real`.
if [ -z "${VIRTUAL_ENV:-}" ]; then PATH=$PWD/.venv-gpu/bin:$PWD/.venv/bin:$PATH; fi
exec python -m executor run configs/dapo_math_cmlfq_qwen3_4b.yaml --launcher slurm --out "runs/dapo_math-$SLURM_JOB_ID" "$@"
