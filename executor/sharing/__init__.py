"""The driver's moves of GPUs between training and rollout: by restarting the trainer, or by temporary loans."""
