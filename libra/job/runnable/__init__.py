"""Checks that a config can run on real engines and trainers.

`rules.py` lists every rule, and the other modules implement them by topic.
"""
