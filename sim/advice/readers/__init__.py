"""Parsers for launch scripts, config files and logs.

They execute nothing and do not import the simulator.
"""
