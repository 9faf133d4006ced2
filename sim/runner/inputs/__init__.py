"""Handling of the inputs that Python callers pass to the simulator: arguments and policy classes."""
