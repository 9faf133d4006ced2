"""The driver, trainer and engine code for training and rollout on the same GPUs (`colocate: true`)."""
