"""The `selftest` command, which tests a host or cluster with a tiny model and writes a report."""
