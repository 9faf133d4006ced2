"""The config sections that select scheduling policies, and snapshots of those policies' code."""
