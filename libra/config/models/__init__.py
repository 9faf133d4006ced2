"""Readers for the files of models and speculative draft models, which do not need torch."""
