"""Plots of one run. `sim.results.plots` exports them, beside those of sweeps."""
