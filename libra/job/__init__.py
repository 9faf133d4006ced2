"""Turns a config into a complete job, by deriving its unset keys and checking that it can run."""
