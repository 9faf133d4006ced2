"""Where the cells of a sweep run: in local processes, in a Slurm array, or on Ray."""
