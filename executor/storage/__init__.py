"""A training run's on-disk state: its folder, checkpoints, journal and status."""
