"""The typed form of what a user wrote, in which `None` means unset, and the one validation that gives it."""
