"""Benchmarks, grouped by what they measure. Each runs as `python -m benchmarks.FOLDER.NAME`."""

import os
import sys

# Python prefers this package to a user's folder of the same name without `__init__.py`, so that folder joins it.
_folders = (os.path.abspath(os.path.join(entry, __name__)) for entry in sys.path)
__path__[:0] = [
    folder
    for folder in _folders
    if os.path.isdir(folder) and not os.path.exists(os.path.join(folder, "__init__.py"))
]
