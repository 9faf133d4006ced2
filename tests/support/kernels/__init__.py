"""Checks of the custom kernels. They need Triton, so `tests/emulated` runs each in the Python of the GPU packages."""
