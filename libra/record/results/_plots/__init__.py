"""Plots of a single run, which `sim.results.plots` exports along with the plots of sweeps."""
