"""Loading of task datasets from the user's JSON Lines and Parquet files, in their public column layouts."""
