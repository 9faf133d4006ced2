"""The training loop and command handlers, which run in the trainer ranks and never in the driver."""
