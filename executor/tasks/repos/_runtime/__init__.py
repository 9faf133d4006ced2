"""The command lines, scripts and variables of container runtimes, and the check of what a container can reach."""
