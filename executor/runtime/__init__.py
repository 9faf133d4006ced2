"""The runtime of a training job: the driver loop, run attempts, and the supervisor that restarts them."""
