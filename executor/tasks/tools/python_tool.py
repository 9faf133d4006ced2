"""The Python and calculator tools. Each call runs a fresh interpreter in the sandbox."""

import sys
from pathlib import Path

from executor.tasks.tools import calculator
from executor.tasks.tools.result import ToolResult
from executor.tasks.tools.sandbox import Sandbox
from executor.tasks.workers import python_defaults

_BARE = ("-I", "-S", "-B")
"""Interpreter flags for a fast, isolated start: no site packages, user settings, environment or bytecode files."""
SET_DEFAULTS = f"exec({Path(python_defaults.__file__).read_text('utf-8') + 'apply()'!r}, {{}})"
"""A statement that applies `python_defaults` in a sandbox, which cannot see Libra's files."""
_LOADER = """
def load():
    import os, site, sys
    site.setquit()
    size, source = int(sys.argv[1]), b""
    while len(source) < size and (more := os.read(0, size - len(source))):
        source += more
    sys.argv[:] = ["main.py"]
    return compile(source, "main.py", "exec")
__file__ = "main.py"
exec(globals().pop("load")())
"""
"""Bootstrap code that reads the program's source from the start of stdin and runs it.

It reads unbuffered, so the program gets the remaining input however it reads. Passing the source as an
argument would limit its length. `setquit` defines `exit`, which `-S` omits.
"""
_CALCULATOR = str(Path(calculator.__file__).resolve())


async def run_python(sandbox: Sandbox, code: str, *, stdin: str = "", packages: bool = False) -> ToolResult:
    """Run Python code in the sandbox, in a temporary folder, and return a result with its output.

    An uncaught exception fails the call.

    Args:
        packages: Allow importing this interpreter's installed packages.
    """
    options = ("-I", "-B") if packages else _BARE
    source = code.encode("utf-8", "replace")
    # Run unbuffered, so that output is not lost if the program is killed.
    argv = (sys.executable, *options, "-u", "-c", SET_DEFAULTS + _LOADER, str(len(source)))
    return await sandbox.run(argv, stdin=source + stdin.encode("utf-8", "replace"), folder=True)


async def calculate(sandbox: Sandbox, expression: str, *, sleep_s: float = 0.0) -> ToolResult:
    """Evaluate an untrusted expression with the sandboxed calculator, after a delay of `sleep_s`.

    The calculator only parses the expression and never runs it as code, so it needs no confinement.
    """
    sleep_args = ("--sleep", str(sleep_s)) if sleep_s > 0 else ()
    argv = (sys.executable, *_BARE, _CALCULATOR, *sleep_args)
    stdin = expression.encode("utf-8", "replace")
    return await sandbox.run(argv, stdin=stdin, is_trusted=True)
