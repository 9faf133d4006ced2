"""The CPU time and memory of the simulator, its policies and its readers."""
