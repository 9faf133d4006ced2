"""Keeps the controller's state up to date with each event and action."""
