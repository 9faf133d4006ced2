"""`libra` and `python -m libra`: the simulator's verbs, `record`, and the executor's after the word `executor`."""

import os
import sys
from importlib import import_module

from libra.system._starting import start_quickly
from libra.system._usercode.shadowing import ROOT, is_shadowed, module_command


def main() -> int:
    """Run the command line and return the exit status."""
    folders = [os.getcwd()]  # as `python -m` has it, so that a policy's module is found here
    if is_shadowed():
        folders.insert(0, str(ROOT))
        os.environ["PYTHONPATH"] = os.pathsep.join([*folders, *filter(None, [os.environ.get("PYTHONPATH")])])
    if sys.argv[1:2] == ["executor"]:  # its helper processes import their parent's main module
        os.execv(sys.executable, [*module_command(sys.executable, "executor"), *sys.argv[2:]])
    start_quickly()
    sys.path[:0] = folders
    if sys.argv[1:2] == ["record"]:
        return import_module("executor.cli._recording").main(sys.argv[2:])
    return import_module("sim.cli.main").main(prog="libra")


if __name__ == "__main__":
    sys.exit(main())
