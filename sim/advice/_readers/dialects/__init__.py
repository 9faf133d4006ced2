"""The settings of each framework."""
