"""Scheduling methods, mostly from published papers, implemented on the public `libra.api` alone.

Each module lists its differences from the paper.
"""
