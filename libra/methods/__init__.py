"""Scheduling methods, mostly from published papers, implemented on the public `libra.api` alone.

Each module that implements a published method lists its differences from the original.
"""
