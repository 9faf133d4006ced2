"""The implementation of `executor.run` and `executor.train`, which start training jobs from Python."""
