"""Trainer and engines on the same GPUs (`colocate: true`): the parts in the driver, the ranks and the engines."""
