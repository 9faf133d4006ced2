"""Estimates a whole job's duration from a simulation of its first steps.

`sample` decides whether that is possible, and puts representative groups first. `estimator` watches the
simulation, and knows when it may stop. `fit` has the statistics.
"""
