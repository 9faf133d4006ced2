"""Reward functions, which run in processes of their own."""
