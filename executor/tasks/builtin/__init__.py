"""The built-in environments, one in each module. `executor.tasks.environments.registry` names them."""
