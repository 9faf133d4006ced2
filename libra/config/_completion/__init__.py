"""Fills in what an experiment leaves open. `job.py` has the one function that does so, and the order of its steps."""
