"""GPU sharing between training and rollout: colocation, cluster swaps, loans and the hybrid pool."""
