"""Reads users' tables: CSV with any common separator, JSON, JSON Lines and Parquet, plain or gzipped.

Traces, calibration grids and data sets are all read here. Start at `libra.system.tables.reader`.
"""
