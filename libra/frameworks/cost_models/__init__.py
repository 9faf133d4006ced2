"""Time and memory estimates for other RL frameworks' jobs. Start at `experiment.py`."""
