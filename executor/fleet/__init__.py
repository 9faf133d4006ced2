"""Execution of a fleet: several ordinary training runs that share one real GPU pool under a controller."""
