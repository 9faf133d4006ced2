"""What a recorded run offers in Python, whether it was simulated or real: tables, metrics and plots."""
