"""Changes to a running job's GPU split between training and rollout (cluster swaps).

This package tracks GPU ownership, and restarts the trainer with a new layout.
"""
