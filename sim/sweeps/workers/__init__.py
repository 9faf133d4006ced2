"""Backends that run a sweep's simulations in local processes, as a Slurm job array or on Ray."""
