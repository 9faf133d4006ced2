"""Fills in the settings that an experiment's config leaves unset.

`job.py` has the single entry point and defines the order of the steps.
"""
