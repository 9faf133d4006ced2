"""Compares C-MLFQ, the planner, the swap and the pools with the best static split, on the jobs of `configs/`."""
