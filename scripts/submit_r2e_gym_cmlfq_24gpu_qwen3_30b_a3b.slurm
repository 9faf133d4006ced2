#!/bin/bash
# R2E-Gym with C-MLFQ on three nodes (docs/reference/cluster_manual.md). Submit it from the repository's root.
# Arguments go to `executor run`: `--out runs/r2e_gym-JOB` goes on with an earlier job's run.
#SBATCH --job-name=r2e_gym
#SBATCH --nodes=3 --ntasks-per-node=1 --gres=gpu:8 --exclusive --mem=0 --time=24:00:00
#SBATCH --no-kill --requeue --open-mode=append --signal=B:USR1@900
# Without an active environment, take that of `make install-gpu`, or else that of `make install-real`.
if [ -z "${VIRTUAL_ENV:-}" ]; then PATH=$PWD/.venv-gpu/bin:$PWD/.venv/bin:$PATH; fi
exec python -m executor run configs/r2e_gym_cmlfq_qwen3_30b_a3b.yaml --launcher slurm --out "runs/r2e_gym-$SLURM_JOB_ID" "$@"
