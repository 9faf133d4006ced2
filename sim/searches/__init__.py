"""The search for a job's fastest setup, behind `sim.search` and `libra search`.

Start reading at `searching`. docs/reference/sweeps.md describes the method.
"""
