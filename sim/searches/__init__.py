"""The search for a job's fastest GPU placement and settings (its setup), behind `sim.search` and `libra search`.

Start reading at `searching`. docs/reference/sweeps.md describes the method.
"""
