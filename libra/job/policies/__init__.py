"""The config sections that select policies, and the snapshots of the code that those policies run."""
