"""The quality of `libra advise`, and the cost of running inside verl."""
