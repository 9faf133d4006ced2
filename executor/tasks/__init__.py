"""What a model is trained on: environments, data sets, rewards, tools and agents."""
