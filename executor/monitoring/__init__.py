"""A run's outputs: held-out evaluation, sample dumps, dashboards and the final model."""
