"""The driver's moves of GPUs between training and rollout: cluster swaps, and loans to the hybrid pool."""
