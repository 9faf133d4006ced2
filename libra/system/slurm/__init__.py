"""Slurm commands and site options shared by the simulator and the executor.

Job steps (`srun`) are handled in the executor.
"""
