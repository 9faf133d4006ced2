"""Checks of the custom kernels. They need Triton, so each runs as a program in a Python that has it."""
