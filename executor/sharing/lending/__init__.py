"""The driver side of the Elastic Hybrid Pool, which puts engines to sleep and trains on their GPUs."""
