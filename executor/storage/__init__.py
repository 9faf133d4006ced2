"""A training run's on-disk state: its folder, checkpoints, event log and status."""
