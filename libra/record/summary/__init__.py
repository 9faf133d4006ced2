"""The metrics of a run's summary."""
