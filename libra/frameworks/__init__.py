"""Parsing of other RL frameworks' job configs, notably verl's, and their cost models.

Shared by `libra advise`, the verl hooks and the simulation of recorded verl jobs. No user code is executed.
"""
