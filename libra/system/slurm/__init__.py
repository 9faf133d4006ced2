"""Slurm commands and site options shared by the simulator and the executor, which manages job steps."""
