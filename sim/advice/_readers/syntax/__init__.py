"""Reads shell scripts and Python programs as text, whatever framework they start."""
