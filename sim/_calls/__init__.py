"""The parts of the Python calls that the commands do not use."""
