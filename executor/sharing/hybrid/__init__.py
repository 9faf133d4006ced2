"""The elastic hybrid pool of a real run: trainer replicas on lent GPUs that send their gradients to the core."""
