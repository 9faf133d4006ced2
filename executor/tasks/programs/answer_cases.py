"""A sandbox script that runs a program on test inputs and prints one JSON result line per case.

The input is a JSON object with `code`, `function` (empty for a program that uses stdin and stdout), `given`
(a text or argument list per case), `case_limit_s`, and `setup` (a statement to run first). Each result is
`{"answer": ...}`, `{"error": "..."}` or `{"late": true}`. Each case runs in its own process, so cases cannot see each
other's state. The script never receives the expected outputs, so the program cannot find them.

A program runs as under `python main.py`, with a normal interpreter shutdown: threads are joined, `atexit`
handlers run and files are flushed. A function also gets the names that LeetCode's starter code assumes, such
as `List`.

The script is run by path and uses only the standard library.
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
"""The marker printed before the results. If it is missing, the failure is not the tested program's fault."""
MAX_ANSWER_BYTES = 1 << 24
_MAX_ERROR_CHARACTERS = 2000
_FILE = "main.py"
_STAR_IMPORTS = "string operator copy random math itertools functools heapq bisect typing collections"
"""The modules star-imported for a tested function. Later ones win, so `Counter` comes from `collections`."""
_IMPORTS = "sys re json datetime"
_FUNCTION_RECURSION_LIMIT = 50_000
_THIS = sys.modules[__name__]
"""A reference that keeps this module alive when the tested program replaces it as `__main__`."""


def main() -> int:
    """Read the job from stdin, print the result of each test case and return the exit code."""
    sys.set_int_max_str_digits(0)  # Contest judges have no such limit.
    job = json.load(sys.stdin)
    with open(_FILE, "w", encoding="utf-8", errors="replace") as file:  # Tracebacks quote this file.
        file.write(job["code"])
    site.setquit()  # Define `exit` and `quit`, which -S omits.
    exec(job["setup"])
    supplied = _supplied_names() if job["function"] else {}
    sys.stdout.write(READY)
    sys.stdout.flush()
    for given in job["given"]:
        sys.stdout.write(f"{json.dumps(_run_case(job, given, supplied))}\n")
        sys.stdout.flush()
    return 0


def _supplied_names() -> dict[str, Any]:
    """Return the names to pre-import for a tested function, except any that shadow a built-in, like `pow`."""
    names: dict[str, Any] = {}
    for module in map(importlib.import_module, _STAR_IMPORTS.split()):
        public = getattr(module, "__all__", [name for name in dir(module) if name[0] != "_"])
        names |= {name: getattr(module, name) for name in public}
    names |= {name: importlib.import_module(name) for name in f"{_STAR_IMPORTS} {_IMPORTS}".split()}
    return {name: value for name, value in names.items() if not hasattr(builtins, name)}


def _run_case(job: dict[str, Any], given: Any, supplied: dict[str, Any]) -> dict[str, Any]:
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
            _run_in_child(job, given, returned)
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


def _run_in_child(job: dict[str, Any], given: Any, returned: IO[bytes]) -> NoReturn:
    """Run the program on one test case in the forked child process.

    Unless the program raises, exit by SystemExit so that the interpreter shuts down normally.
    """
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
        here = error.__traceback__ and error.__traceback__.tb_next  # Omit this file's frame.
        text = "".join(traceback.format_exception(type(error), error, here))
        os.write(2, text.encode("utf-8", "replace"))
        os._exit(1)
    sys.exit(0)


def _function(names: dict[str, Any], name: str) -> Any:
    """Return the method `name` of a new `Solution` instance, or else the top-level function `name`."""
    if "Solution" in names and (name not in names or hasattr(names["Solution"], name)):
        return getattr(names["Solution"](), name)
    if name in names:
        return names[name]
    raise NameError(f"the program defines no function {name}")


if __name__ == "__main__":
    sys.exit(main())
