#!/bin/bash
# Search-R1 with SearXNG and C-MLFQ on three nodes (docs/reference/cluster_manual.md). Submit it from the repository's root.
# Arguments go to `executor run`: `--out runs/search_r1-JOB` goes on with an earlier job's run.
#SBATCH --job-name=search_r1
#SBATCH --nodes=3 --ntasks-per-node=1 --gres=gpu:8 --exclusive --mem=0 --time=24:00:00
#SBATCH --no-kill --requeue --open-mode=append --signal=B:USR1@900
# Without an active environment, take that of `make install-gpu`, or else that of `make install-real`.
if [ -z "${VIRTUAL_ENV:-}" ]; then PATH=$PWD/.venv-gpu/bin:$PWD/.venv/bin:$PATH; fi
exec python -m executor run configs/search_r1_cmlfq_qwen3_14b.yaml --launcher slurm --out "runs/search_r1-$SLURM_JOB_ID" "$@"
