"""Simulation of several RL pipelines that share one GPU pool."""
