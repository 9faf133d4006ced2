"""The version of Libra. pyproject.toml reads it from here."""

__version__ = "0.8.0"
