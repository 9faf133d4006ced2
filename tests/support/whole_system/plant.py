"""Plants one-line faults in the executor, one at a time, and prints which of them a few drawn jobs catch.

Each fault swaps one operator, and lives in a forked process. Run this from the repository's root.
"""

import argparse
import ast
import gc
import importlib
import os
import random
import signal
import tempfile
import types
from pathlib import Path

from tests.support.whole_system.draw import draw
from tests.support.whole_system.play import play

FOLDERS = ("executor/backend", "executor/storage", "executor/monitoring", "executor/engines")
_SWAPS = {
    ast.Add: (" + ", " - "),
    ast.Sub: (" - ", " + "),
    ast.Mult: (" * ", " / "),
    ast.Lt: (" < ", " >= "),
    ast.Gt: (" > ", " <= "),
    ast.And: (" and ", " or "),
    ast.Or: (" or ", " and "),
}
_MAX_CPU_S_PER_JOB = 5


def candidates():
    """Yield the file, the line number and the changed line of each possible fault."""
    for file in sorted(each for folder in FOLDERS for each in Path(folder).glob("*.py")):
        lines = file.read_text().splitlines()
        for node in ast.walk(ast.parse(file.read_text())):
            kind = type(node.ops[0] if isinstance(node, ast.Compare) else getattr(node, "op", None))
            if kind in _SWAPS and node.lineno == node.end_lineno:
                text, (before, after) = lines[node.lineno - 1], _SWAPS[kind]
                if text.count(before) == 1 and '"' not in text and text.startswith("    "):
                    yield file, node.lineno, text.replace(before, after)


def plant(file, number, line):
    """Change a line by swapping the code of the loaded functions, so that nothing is imported again."""
    lines = file.read_text().splitlines()
    lines[number - 1] = line
    module = importlib.import_module(".".join(file.with_suffix("").parts))
    codes, waiting = {}, [compile("\n".join(lines), module.__file__, "exec")]
    while waiting:
        code = waiting.pop()
        codes[code.co_qualname, code.co_firstlineno] = code
        waiting += [each for each in code.co_consts if isinstance(each, types.CodeType)]
    for each in gc.get_objects():
        if type(each) is types.FunctionType and each.__code__.co_filename == module.__file__:
            each.__code__ = codes.get(
                (each.__code__.co_qualname, each.__code__.co_firstlineno), each.__code__
            )


def _first_failure(num_jobs, folder):
    for seed in range(num_jobs):
        if broken := play(draw(seed), folder / f"{os.getpid()}-{seed}", always_simulates=False).broken:
            return f"seed {seed}: {next(iter(broken))}"
    return ""


def _is_caught(fault, num_jobs, folder):
    place = f"{fault[0]}:{fault[1]}: {fault[2].strip()}"
    if not os.fork():
        signal.setitimer(signal.ITIMER_VIRTUAL, _MAX_CPU_S_PER_JOB * num_jobs)
        plant(*fault)
        failure = _first_failure(num_jobs, folder)
        print(f"caught {place} | {failure}" if failure else f"missed {place}", flush=True)
        os._exit(bool(failure))
    status = os.wait()[1]
    if os.WIFSIGNALED(status):
        print(f"caught {place} | it spins", flush=True)
    return bool(status)


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.support.whole_system.plant", description=__doc__)
    parser.add_argument("seed", type=int, help="the seed that draws the faults")
    parser.add_argument("faults", type=int, help="the number of faults")
    parser.add_argument("jobs", type=int, help="the number of jobs for each fault")
    given = parser.parse_args()
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as name:
        if failure := _first_failure(given.jobs, Path(name)):
            raise SystemExit(f"a job fails without any planted fault: {failure}")
        faults = random.Random(given.seed).sample(sorted(set(candidates())), given.faults)
        print(sum(_is_caught(each, given.jobs, Path(name)) for each in faults), f"of {given.faults} caught")


if __name__ == "__main__":
    main()
