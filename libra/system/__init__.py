"""System utilities shared by the simulator and executor: files, locks, secrets, tables, Slurm and CLI help."""
