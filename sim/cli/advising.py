"""The `advise` command, which recommends faster GPU layouts and settings for an existing training job."""

import argparse
import gc
import os
from pathlib import Path
from typing import Any

from libra.core.errors import UserError
from libra.system.command_line import add_sets
from libra.system.outputs import Output
from sim.advice.request import Request, read_inputs


def add_arguments(subparsers: Any) -> None:
    """Register the `advise` subcommand and its arguments."""
    parser = subparsers.add_parser(
        "advise",
        description="Read a training job, simulate other setups of it, and print hours, cost and changed flags. "
        "A script is read as text and never executed.",
    )
    add = parser.add_argument
    add(
        "file",
        type=Path,
        nargs="?",
        metavar="FILE",
        help="script, YAML file or log of verl, EasyR1, slime, NeMo RL or TRL; TRL's Python file; Libra job; example",
    )
    add(
        "--gpu",
        help="a name from `list hardware`, or a GPU's YAML file (default: H100, or a larger one if needed)",
    )
    add("--gpus", type=int, metavar="N", help="number of GPUs (default: the file's)")
    add("--model", help="catalogue name, hub id or config.json (default: the file's)")
    add("--mean-response-tokens", type=float, metavar="N", help="mean length of a response")
    add("--mean-prompt-tokens", type=float, metavar="N", help="mean length of a prompt (default: 200)")
    add(
        "--mean-turns",
        type=float,
        metavar="N",
        help="mean model turns of a trajectory with tools (default: 2)",
    )
    add("--framework-version", metavar="X.Y", help="version of verl or TRL (default: what the files tell)")
    add(
        "--workload",
        "--preset",
        "--trace",
        metavar="NAME|FILE",
        help="lengths from a preset, rollout dump or trace",
    )
    add(
        "--log",
        type=Path,
        metavar="FILE",
        help="console log, CSV or JSON Lines of a run: lengths and stage times",
    )
    add(
        "--acceptance",
        type=Path,
        metavar="FILE",
        help="from `libra acceptance`: lets Libra's executor speculate",
    )
    add("--steps", type=int, metavar="N", help="train steps of the whole job (default: the file's, or 100)")
    add("--price", type=float, help="price of one GPU-hour")
    add("--max-staleness", type=int, metavar="K", help="largest staleness bound to compare (default: 2)")
    add_sets(parser, "a script's variable, or a key or flag of the framework", "NAME=VALUE")
    add("--json", type=Path, metavar="OUT", help="also write the answer to this file")
    add("--out", type=Path, help="folder for the changed files and the report (default: runs/NAME-advice)")
    parser.set_defaults(subcommand=advise_command)


def advise_command(args: argparse.Namespace) -> int:
    """Read a training job, simulate alternative setups, and write and print the recommendations."""
    for assignment in args.sets:
        if not assignment.partition("=")[0].strip() or "=" not in assignment:
            raise UserError(f"--set {assignment}: write it as NAME=VALUE")
    names = (name for name in Request.__dataclass_fields__ if name != "sets")
    sets = dict(assignment.split("=", 1) for assignment in args.sets)
    inputs = read_inputs(Request(**{name: getattr(args, name) for name in names}, sets=sets))
    folder = args.out or Path("runs") / f"{args.file.stem if args.file else 'job'}-advice"
    answer = args.json and Output(args.json, b'"job": {', inputs.files)
    if args.owns_process:
        # This command multiplies no large matrices, and idle OpenBLAS threads busy-wait at startup.
        os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    # Imported after the checks, because the simulator is slow to load.
    from sim.advice.advising import advice_for
    from sim.advice.report import check_folder

    check_folder(folder, inputs.files)
    if args.owns_process:
        gc.freeze()  # Exclude the objects created by imports from garbage collection.
    advice = advice_for(inputs, progress=True)
    advice.write(folder)
    if answer:
        answer.write(advice.to_json())
    print(advice)
    if args.owns_process:
        # Garbage collection at exit would scan all of the search's objects, for a tenth of the search's time.
        gc.freeze()
    return 0
