#!/bin/bash
#SBATCH --job-name=fake
#SBATCH --output='/scratch/my runs/a/logs/slurm-%j.log'
#SBATCH --open-mode=append
#SBATCH --export=ALL
#SBATCH --nodes=3
#SBATCH --ntasks-per-node=1
#SBATCH --gres=gpu:4
#SBATCH --exclusive
#SBATCH --mem=0
#SBATCH --no-kill
#SBATCH --requeue
#SBATCH --signal=B:USR1@450
#SBATCH --account=rl
#SBATCH --partition=gpu
#SBATCH --qos=high
#SBATCH --time=00:30:00
#SBATCH --exclude=gpu[03-04]
#SBATCH --nodelist=gpu07
#SBATCH --reservation=night
set -eo pipefail
module load cuda
exec /venv/bin/python -m executor run /project/fake.yaml --launcher slurm --out '/scratch/my runs/a' --set 'description=a; b'
