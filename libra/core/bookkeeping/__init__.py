"""The bookkeeping that updates the controller's state for each event and action."""
