"""Data sets of tasks, read from files that the user names: JSON lines and Parquet, in their public column layouts."""
