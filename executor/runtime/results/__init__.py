"""What a run gives its user: held-out evaluation, sample dumps, dashboards and the final model."""
