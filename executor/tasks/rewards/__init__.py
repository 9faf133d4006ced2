"""Execution of user reward functions, normally in separate processes."""
