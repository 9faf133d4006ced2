"""Compares a run's measured times with the cost model's predictions."""
