"""Readers for tabular files: CSV with any common separator, JSON, JSON Lines and Parquet, plain or gzipped.

Traces, calibration grids and datasets are all read here. The entry point is `libra.system.tables.reader`.
"""
