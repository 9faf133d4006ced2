"""The interface and shared code of RL environments, which define tasks, tools and rewards."""
