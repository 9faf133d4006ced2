"""Python and the calculator as tools: each call is a fresh interpreter in the sandbox."""

import sys
from pathlib import Path

from executor.tasks.tools import calculator
from executor.tasks.tools.result import ToolResult
from executor.tasks.tools.sandbox import Sandbox

_BARE = ("-I", "-S", "-B")
"""No site packages, no user settings, no environment, no bytecode files: starts fast and sees nothing of ours."""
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
"""Reads the program from the head of standard input, unbuffered so that the program finds the rest however it reads.
An argument would bound its length. `setquit` defines `exit`, which `-S` leaves out."""
_CALCULATOR = str(Path(calculator.__file__).resolve())


async def run_python(
    sandbox: Sandbox, code: str, *, stdin: str = "", time_limit_s: float | None = None, packages: bool = False
) -> ToolResult:
    """Run `code` as a program, in a folder of its own; what it prints is the payload.

    packages: let it import what is installed beside this interpreter. An exception that it does not catch fails it.
    """
    options = ("-I", "-B") if packages else _BARE
    source = code.encode("utf-8", "replace")
    # Unbuffered, so that what it has printed is not lost if it is killed.
    argv = (sys.executable, *options, "-u", "-c", _LOADER, str(len(source)))
    return await sandbox.run(
        argv, stdin=source + stdin.encode("utf-8", "replace"), time_limit_s=time_limit_s, folder=True
    )


async def calculate(
    sandbox: Sandbox, expression: str, *, sleep_s: float = 0.0, time_limit_s: float | None = None
) -> ToolResult:
    """Evaluate `expression` with the calculator; any text may be given. sleep_s: how long it dawdles first."""
    dawdle = ("--sleep", str(sleep_s)) if sleep_s > 0 else ()
    argv = (sys.executable, *_BARE, _CALCULATOR, *dawdle)
    return await sandbox.run(argv, stdin=expression.encode("utf-8", "replace"), time_limit_s=time_limit_s)
