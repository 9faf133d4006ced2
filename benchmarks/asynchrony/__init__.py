"""Checks of the two limits of asynchrony against published runs, long simulations and real runs."""
