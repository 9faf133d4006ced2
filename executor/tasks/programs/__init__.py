"""Programming tasks with test cases, and the judging of model-written programs."""
