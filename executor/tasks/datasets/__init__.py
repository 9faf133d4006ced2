"""Loading of tasks from JSON Lines, Parquet, JSON and CSV files, in public datasets' column layouts."""
