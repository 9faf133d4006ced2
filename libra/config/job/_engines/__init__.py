"""What a real job's engines mean for its simulation."""
