"""Planning, validation and launch settings of a training run."""
