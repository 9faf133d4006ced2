"""Training tasks: environments, datasets, rewards, tools and agents."""
