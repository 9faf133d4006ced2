"""The built-in environments, registered in `executor.tasks.environments.registry`, and the code they share."""
