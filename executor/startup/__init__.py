"""Planning and validation that happen before a training run starts any process."""
