"""The Python calls `executor.run` and `executor.train`, which turn a caller's objects into the files of a job."""
