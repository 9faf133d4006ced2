"""Loads users' code."""
