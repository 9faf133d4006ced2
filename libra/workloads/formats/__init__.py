"""Readers that detect a trace's format from its content and convert it to Libra's columns.

The entry point is `detect.read_trace`.
"""
