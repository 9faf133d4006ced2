"""Runs a program on test cases and says what it answers: reads JSON, writes a line of JSON for each case.

Input: `code`, `function` (empty: the program reads standard input and prints), `given` (of each case a text, or a
list of arguments), `case_limit_s`. Output: `{"answer": ...}`, `{"error": "..."}` or `{"late": true}`. Guarantees that
each case has a process of its own, so none sees what another left. It is not told what is right: that never comes
near the program.

A program runs as under `python main.py`, and ends as an interpreter does: after its threads and `atexit` handlers,
with its files flushed. A function also finds the names that LeetCode's starter code takes for granted, such as
`List`.

Standard library only and run by path, in the sandbox.
"""

import builtins
import contextlib
import importlib
import json
import os
import signal
import site
import sys
import tempfile
import traceback
from types import ModuleType
from typing import IO, Any, NoReturn

READY = "[ready]\n"
"""Precedes the answers. Without it, the fault is not the program's."""
MAX_ANSWER_BYTES = 1 << 24
_MAX_ERROR_CHARACTERS = 2000
_FILE = "main.py"
_STAR_IMPORTS = "string operator copy random math itertools functools heapq bisect typing collections"
"""Of two names that are the same, the later module's holds: `Counter` is that of `collections`."""
_IMPORTS = "sys re json datetime"
_FUNCTION_RECURSION_LIMIT = 50_000
_THIS = sys.modules[__name__]
"""Keeps this module alive when the program takes its place as `__main__`."""


def main() -> int:
    """The exit code."""
    sys.set_int_max_str_digits(0)  # Contest judges have no such limit.
    job = json.load(sys.stdin)
    with open(_FILE, "w", encoding="utf-8", errors="replace") as file:  # tracebacks quote it
        file.write(job["code"])
    site.setquit()  # `exit` and `quit`, which -S leaves out
    supplied = _supplied_names() if job["function"] else {}
    sys.stdout.write(READY)
    sys.stdout.flush()
    for given in job["given"]:
        sys.stdout.write(f"{json.dumps(_answer(job, given, supplied))}\n")
        sys.stdout.flush()
    return 0


def _supplied_names() -> dict[str, Any]:
    """None of them replaces a built-in, as `math.pow` would."""
    names: dict[str, Any] = {}
    for module in map(importlib.import_module, _STAR_IMPORTS.split()):
        public = getattr(module, "__all__", [name for name in dir(module) if name[0] != "_"])
        names |= {name: getattr(module, name) for name in public}
    names |= {name: importlib.import_module(name) for name in f"{_STAR_IMPORTS} {_IMPORTS}".split()}
    return {name: value for name, value in names.items() if not hasattr(builtins, name)}


def _answer(job: dict[str, Any], given: Any, supplied: dict[str, Any]) -> dict[str, Any]:
    with (
        tempfile.TemporaryFile(buffering=0) as stdin,
        tempfile.TemporaryFile(buffering=0) as stdout,
        tempfile.TemporaryFile(buffering=0) as stderr,
        tempfile.TemporaryFile(buffering=0) as returned,
    ):
        stdin.write(given.encode("utf-8", "replace") if isinstance(given, str) else b"")
        stdin.seek(0)
        child = os.fork()
        if child == 0:
            for number, file in enumerate((stdin, stdout, stderr)):
                os.dup2(file.fileno(), number)
            builtins.__dict__.update(supplied)
            _play(job, given, returned)
        code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        if code == -signal.SIGALRM:
            return {"late": True}
        answer = returned if job["function"] else stdout
        answer.seek(0)
        text = answer.read(MAX_ANSWER_BYTES).decode("utf-8", "replace")
        if code != 0 or (job["function"] and not text):
            stderr.seek(max(0, stderr.seek(0, os.SEEK_END) - _MAX_ERROR_CHARACTERS))
            return {"error": stderr.read().decode("utf-8", "replace") or f"ended with exit code {code}"}
        if not job["function"]:
            return {"answer": text}
        with contextlib.suppress(ValueError, RecursionError):
            return {"answer": json.loads(text)}
        return {"error": "the result is too long"}


def _play(job: dict[str, Any], given: Any, returned: IO[bytes]) -> NoReturn:
    """In the child: the program. It leaves by SystemExit, so that the interpreter shuts down as usual."""
    signal.setitimer(signal.ITIMER_REAL, job["case_limit_s"])
    sys.stdin = open(0, encoding="utf-8", closefd=False)  # noqa: SIM115 - open until the end
    sys.argv[:] = [_FILE]
    program = ModuleType("main" if job["function"] else "__main__")
    program.__file__ = _FILE
    sys.modules[program.__name__] = program
    if job["function"]:
        sys.setrecursionlimit(_FUNCTION_RECURSION_LIMIT)
    try:
        exec(compile(job["code"], _FILE, "exec"), vars(program))
        if job["function"]:
            returned.write(json.dumps(_function(vars(program), job["function"])(*given)).encode())
    except SystemExit:
        raise
    except BaseException as error:
        here = error.__traceback__ and error.__traceback__.tb_next  # without this file's own line
        text = "".join(traceback.format_exception(type(error), error, here))
        os.write(2, text.encode("utf-8", "replace"))
        os._exit(1)
    sys.exit(0)


def _function(names: dict[str, Any], name: str) -> Any:
    """The method of a class `Solution`, or a function of that name."""
    if "Solution" in names and (name not in names or hasattr(names["Solution"], name)):
        return getattr(names["Solution"](), name)
    if name in names:
        return names[name]
    raise NameError(f"the program defines no function {name}")


if __name__ == "__main__":
    sys.exit(main())
