"""Helpers that adapt a workload to a job: regrouping, limits, prompt columns and shared prefixes."""
