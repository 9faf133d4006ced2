"""The Global Resource Planner, which finds the best split of GPUs between training and rollout.

It also plans the transition to that split. It reads no clock and does no I/O.
"""
