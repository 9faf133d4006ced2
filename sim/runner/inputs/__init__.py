"""What a Python program hands to the simulator: arguments, and policy classes."""
