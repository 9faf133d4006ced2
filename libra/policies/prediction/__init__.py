"""Prediction of a trajectory's remaining length from its tool results so far and from finished trajectories.

The code is pure and shared: routing policies use it to learn online, both backends to record trajectory
history, and `python -m sim route-accuracy` to measure accuracy. It knows nothing of replicas and makes no
routing decisions.
"""
