"""A run's measured times beside the predicted ones."""
