"""Scores the engine model on published measurements: `python -m benchmarks.engines FOLDER`."""
