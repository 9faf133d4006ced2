"""`selftest`: tries a host or a cluster with a tiny model, and leaves a report to send back."""
