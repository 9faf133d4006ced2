"""Plays a mix: numbers the prompts of its sources, and chooses the source of each next prompt."""
