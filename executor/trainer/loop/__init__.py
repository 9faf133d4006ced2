"""The training loop and command handlers, which run in the trainer ranks. The driver never imports this package."""
