"""The Python interface to the tables, metrics and plots of a recorded run, simulated or real."""
