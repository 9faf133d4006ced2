"""Measures how well a trajectory's remaining length can be predicted when a tool call returns.

All results are leave-one-trajectory-out: the predictor sees all other trajectories in full, and the tested
one only up to that tool return. See docs/studies/routing.md.
"""
