"""The built-in environments, which are registered in `executor.tasks.environments.registry`."""
