"""Prices a framework's job. Start at `experiment.py`."""
