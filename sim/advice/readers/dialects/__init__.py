"""Config parsers and editors for individual RL frameworks."""
