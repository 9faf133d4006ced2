"""Puts a result into words: its conditions, its bottleneck, and what to try next."""
