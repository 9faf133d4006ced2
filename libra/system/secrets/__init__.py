"""Keeps API keys, passwords and other secrets out of everything that a user may share.

`finding` has the rules by which a secret is recognized, and `removing` has the one function that removes them.
"""
