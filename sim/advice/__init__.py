"""The `libra advise` command, which reads an RL framework's training job and finds a faster config for it."""
