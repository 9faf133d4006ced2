"""Turns a config into a complete job: what Libra chooses for it, and what cannot run."""
