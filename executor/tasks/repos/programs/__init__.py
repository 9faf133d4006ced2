"""Agent tools that run in the repository's workspace, as standalone Python 3.7 standard-library scripts."""
