"""Aliases of the table reader in `libra.system.tables`, for compatibility with the first release."""

from pathlib import Path

from libra.system.tables.reader import read_table
from libra.system.tables.table import Table

CsvTable = Table


def read_csv(path: Path) -> Table:
    """Read all columns of a table file, raising `UserError` if it is not a valid table."""
    return read_table(path)
