"""The trainer's worker processes and the driver's client for them. Only worker code imports torch."""
