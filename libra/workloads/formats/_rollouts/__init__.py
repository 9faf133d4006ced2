"""Reads what trainers save of their rollouts. Every format gives a `Rollout`; start at `record.py`.

To add a trainer, write a module that follows `Dump`, and list it in `dumps.py`.
"""
