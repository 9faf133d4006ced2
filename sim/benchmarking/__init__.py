"""A benchmark that compares scheduling methods on a fixed suite of scenarios.

Each method runs as one ordinary sweep over the scenarios' GPU layouts. See docs/how-to/benchmark.md.
"""
