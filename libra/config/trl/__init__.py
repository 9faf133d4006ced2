"""The TRL and verl equivalents of Libra's settings, and the translation of a TRL `GRPOConfig`."""
