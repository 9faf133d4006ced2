"""Conversion between chat messages and tokens, including chat templates and tool call parsing."""
