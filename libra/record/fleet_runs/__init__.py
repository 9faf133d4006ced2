"""The GPU timeline, metrics and record of a simulated or real fleet (pipelines sharing a GPU pool)."""
