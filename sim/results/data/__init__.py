"""Access to the recorded data and job configs of runs and sweeps, without any interpretation."""
