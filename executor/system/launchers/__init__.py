"""Launchers that start and stop a run's processes, locally or under Slurm."""
