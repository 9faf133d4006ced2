"""Chooses the GPUs of the trainer and the replicas for a job that leaves them open."""
