"""The real backend's dataset, environment and trainer adapters. Rollout is in `executor.engines`."""
