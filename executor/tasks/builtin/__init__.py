"""The built-in environments, one per module, registered in `executor.tasks.environments.registry`."""
