"""The settings of the built-in tasks, which the simulator reads and `executor.tasks` carries out."""
