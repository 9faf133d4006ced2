"""Plots of a single run. Those of sweeps are in `sim.results.plots`."""
