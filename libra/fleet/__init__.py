"""Scheduling of several RL jobs, called pipelines, on one shared GPU pool.

Like the rest of `libra`, this package never blocks, reads a clock or has side effects. Requests and
completions arrive as events, and decisions leave as commands. `controller` is the entry point, `ledger`
tracks GPU ownership, and `allocators` make the decisions.
"""
