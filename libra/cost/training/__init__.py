"""Models of a train step's time and memory under a parallel layout."""
