"""Checks that a config can run on real engines and trainers.

`rules.py` lists the rules that the simulator and the executor share. The other modules hold checks by topic.
"""
