"""Algorithms that divide a shared GPU pool among pipelines, listed in `libra.fleet.allocators.registry`."""
