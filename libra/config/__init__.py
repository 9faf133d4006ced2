"""Reads config files, and validates them against the schema. `libra.job` then fills in the unset keys."""
