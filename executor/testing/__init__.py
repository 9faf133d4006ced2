"""A tiny random model, for trying a job without a download."""
