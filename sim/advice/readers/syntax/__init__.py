"""Framework-independent static analysis of shell scripts and Python programs."""
