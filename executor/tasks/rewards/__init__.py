"""Execution of user reward functions in separate processes."""
