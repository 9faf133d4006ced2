"""The entry point for `libra` and `python -m libra`.

It dispatches to the simulator's commands, to `record`, or, with `libra executor ...`, to the executor's.
"""

import os
import sys
from importlib import import_module

from libra.system.fast_startup import start_quickly
from libra.usercode.shadowing import is_shadowed, module_command


def main() -> int:
    """Run the command line and return the exit status."""
    folders = [os.getcwd()]  # As with `python -m`, so that policy modules in this folder can be imported.
    if is_shadowed():
        folders.insert(0, import_module("libra.system.import_paths").libra_folder())
        os.environ["PYTHONPATH"] = os.pathsep.join([*folders, *filter(None, [os.environ.get("PYTHONPATH")])])
    # Re-exec, because the executor's subprocesses import their parent's main module.
    if sys.argv[1:2] == ["executor"]:
        os.execv(sys.executable, [*module_command(sys.executable, "executor"), *sys.argv[2:]])
    start_quickly()
    sys.path[:0] = folders
    if sys.argv[1:2] == ["record"]:
        return import_module("executor.cli.recording").main(sys.argv[2:])
    return import_module("sim.cli.main").main(prog="libra")


if __name__ == "__main__":
    sys.exit(main())
