"""Runs text as a notebook's cell, without a kernel."""

import itertools
import linecache

_NUMBERS = itertools.count(1)


def run_cell(text: str, scope: dict) -> None:
    """Run `text` in `scope` as Jupyter does: its source is in `linecache`, under the name of no real file."""
    name = f"/ipykernel/{next(_NUMBERS)}.py"
    linecache.cache[name] = len(text), None, text.splitlines(True), name
    exec(compile(text, name, "exec", dont_inherit=True), scope)
