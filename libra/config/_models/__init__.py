"""Reads the files of a model or a draft, without torch."""
