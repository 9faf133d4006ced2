"""Readers for the rollout dumps of RL frameworks.

Every format produces a `Rollout` (start at `record.py`). To add a framework, write a module that implements
`Dump` and list it in `dumps.py`.
"""
