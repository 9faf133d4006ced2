"""Finds a job's model and trainers, and fits their prices to its log."""
