"""The command-line interface for training jobs."""
