"""The four ways in which training and rollout share GPUs: colocation, swaps, loans, and the hybrid pool."""
