"""Reads tabular files (CSV with any common separator, JSON, JSON Lines, Parquet, also gzipped) and writes CSV.

Traces, calibration grids and datasets are all read here. The entry point is `libra.system.tables.reader`.
"""
