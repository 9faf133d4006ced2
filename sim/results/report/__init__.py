"""Writes the report of a run or sweep.

A report consists of `report.html`, `figures/` (PNG and SVG), `tables/` (CSV) and `timeline.json`.
"""
