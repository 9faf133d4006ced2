"""What both drivers need from the machine: files, locks, tables, Slurm, and the import of code."""
