"""What a run needs from its machines: launchers for processes, a clock, a secret, and a watch on the driver."""
