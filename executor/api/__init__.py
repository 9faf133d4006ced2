"""The implementation of `executor.run` and `executor.train`, which start training jobs from Python.

They convert the caller's objects into a job's files.
"""
