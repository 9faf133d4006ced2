"""Tools that run where the repository lies. Each file is a whole program for the standard library of Python 3.7."""
