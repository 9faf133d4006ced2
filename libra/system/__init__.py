"""System utilities shared by the simulator and executor: files, locks, tables, Slurm and code loading."""
