"""Builds, runs and records one simulation. Start reading at `sim.runner.simulation`."""
