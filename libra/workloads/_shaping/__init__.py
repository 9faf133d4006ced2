"""Fits any workload to a job: its groups, limits, prompt columns and shared prefixes."""
