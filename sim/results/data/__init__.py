"""Reads and describes the recorded data and job configs of runs and sweeps."""
