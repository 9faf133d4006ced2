"""The job of another RL framework: its settings, verl's reader, and its price as a Libra experiment.

Advice, the hooks in a verl job and the simulation of its record all read verl's settings here. They run nothing.
"""
