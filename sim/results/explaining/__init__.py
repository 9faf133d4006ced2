"""Generates prose about a result: its setup, its bottleneck and what to try next."""
