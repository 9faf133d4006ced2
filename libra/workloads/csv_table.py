"""The first release's names for the table reader, which is now `libra.system.tables`."""

from pathlib import Path

from libra.system.tables.reader import read_table
from libra.system.tables.table import Table

CsvTable = Table


def read_csv(path: Path) -> Table:
    """Read all columns of a table. Raises `UserError` for what is not one."""
    return read_table(path)
