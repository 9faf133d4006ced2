"""How close the search comes to the best setup, and whether the benchmark suite's rankings hold."""
