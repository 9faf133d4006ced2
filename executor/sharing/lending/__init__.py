"""The driver's side of the elastic hybrid pool: engines that sleep, and the joiners that use their GPUs meanwhile."""
