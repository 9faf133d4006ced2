"""Helpers that implement the simulator's Python API."""
