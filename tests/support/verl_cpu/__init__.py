"""Runs verl's own trainer on CPUs, by replacing its platform, its vLLM server and its weight transfer."""
