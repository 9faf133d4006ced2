"""The settings of the built-in tasks. The simulator reads them, and `executor.tasks` implements the tasks."""
