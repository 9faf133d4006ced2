"""The implementation of `executor.run` and `executor.train`, which turn Python objects into job files."""
