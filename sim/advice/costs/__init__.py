"""Identifies a job's model, searches its trainer configs, and calibrates their costs to its log."""
