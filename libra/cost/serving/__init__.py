"""The cost model for inference engine step times, and the sources of its coefficients."""
