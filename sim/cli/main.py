"""Argument parsing and dispatch for the simulator's command line.

Each command is a function `(args) -> exit status` in a module of this package. Only the chosen command's module
is imported, because scipy, pandas and matplotlib take seconds to load.
"""

import argparse
import gc
import os
import sys
import traceback
from collections.abc import Callable, Sequence
from importlib import import_module
from pathlib import Path
from typing import Any

from libra.config.install_paths import manual_page
from libra.core.errors import PolicyError, UserError, escape_unencodable_output, refused_by_file_system
from libra.core.invariants import InvariantViolation
from libra.job.sizes import check_command
from libra.policies.guard import breach
from libra.system.command_line import HelpAll, Parser, add_sets, unknown
from libra.system.version import __version__
from sim.cli.commands import COMMANDS, FIRST_JOB, ONLY_IN_LIBRA, help_page
from sim.sweeps.config import DEFAULT_ELEMENTS

EXPERIMENT_HELP = "job file (*.yaml), or a name from `list experiments`"
_EXECUTOR_ONLY_COMMANDS = ("submit", "preview", "images", "selftest", "status", "stop", "export")
"""The executor's commands that the simulator lacks."""
_DECLARED_ELSEWHERE = {
    "acceptance": "acceptance",
    "advise": "advising",
    "benchmark": "benchmarking",
    "check": "checking",
    "evaluate": "evaluating",
    "fleet": "fleet",
    "route-accuracy": "accuracy",
}
"""The commands that add their own subparser, with their modules."""


def main(argv: Sequence[str] | None = None, prog: str = "python -m sim") -> int:
    """Parse the command line, run the chosen command and return its exit status."""
    escape_unencodable_output()
    words = sys.argv[1:] if argv is None else argv
    chosen = next((word for word in words if not word.startswith("-")), "")
    args = argparse.Namespace()
    try:
        check_command(words)
        args = _parser(chosen, prog).parse_args(words, argparse.Namespace(owns_process=argv is None))
        return args.subcommand(args)
    except UserError as error:
        if getattr(args, "traceback", False):
            traceback.print_exception(error)
        # Use the CLI wording, even if the command called the Python API.
        print(f"error: {error.worded()}", file=sys.stderr)
        return 2
    except (PolicyError, InvariantViolation) as error:
        if getattr(args, "traceback", False):
            traceback.print_exception(error)
        text = breach(error) if isinstance(error, InvariantViolation) else str(error)
        print(f"error: {text}", file=sys.stderr)
        return 1
    except MemoryError:
        print("error: out of memory; lower batch_size, n_samples or the workload's size", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        print("interrupted; what was finished is kept", file=sys.stderr)
        return 130
    except BrokenPipeError:
        # The reader closed the pipe. Python flushes stdout again at exit, so redirect it to /dev/null.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 141
    except OSError as error:
        print(f"error: {refused_by_file_system(error)}", file=sys.stderr)
        return 2


def _lazy_command(module: str, function: str) -> Callable[[argparse.Namespace], int]:
    def call(args: argparse.Namespace) -> int:
        subcommand = getattr(import_module(f"sim.cli.{module}"), function)
        if args.owns_process:
            gc.freeze()  # Exclude the objects created by imports from garbage collection, especially at exit.
        return subcommand(args)

    return call


def _parser(chosen: str, prog: str) -> argparse.ArgumentParser:
    parser = Parser(prog=prog)
    parser.page = help_page(prog, show_all=False)
    parser.add_argument("--help-all", action=HelpAll, nargs=0, const=help_page(prog, show_all=True))
    parser.add_argument("--version", action="version", version=f"libra {__version__}")
    subparsers = parser.add_subparsers(required=True, metavar="COMMAND", prog=prog)
    for name, module in _DECLARED_ELSEWHERE.items():
        if name == chosen:
            import_module(f"sim.cli.{module}").add_arguments(subparsers)
        else:
            subparsers.add_parser(name)
    _add_run(subparsers)
    _add_sweep(subparsers)
    _add_search(subparsers, chosen)
    _add_plan(subparsers, chosen)
    _add_report(subparsers)
    _add_replay(subparsers)
    _add_compare(subparsers)
    _add_calibrate(subparsers)
    _add_validate(subparsers)
    _add_list(subparsers)
    _add_copy(subparsers)
    for name, each in subparsers.choices.items():
        each.command = COMMANDS[name]
    if chosen and chosen not in subparsers.choices:
        parser.exit(2, f"error: {_unknown_command(chosen, prog)}\n")
    return parser


def _unknown_command(given: str, prog: str) -> str:
    if given in _EXECUTOR_ONLY_COMMANDS:
        return f"unknown command {given!r}. Did you mean 'libra executor {given}'?"
    if given in ONLY_IN_LIBRA:
        return f"unknown command {given!r}. Did you mean 'libra {given}'?"
    return unknown("command", given, COMMANDS, f"`{prog} --help-all` lists the commands.")


def _add_run(subparsers: Any) -> None:
    run = subparsers.add_parser(
        "run",
        description="Simulate one job, and show its step time, throughput and bottleneck. It needs no GPU; "
        "`libra executor run` trains.",
    )
    _add_experiment(run)
    run.add_argument("--out", type=Path, metavar="DIR", help="output folder (default: runs/NAME-run)")
    _add_details(run, "notes on the workload and on what Libra chose")
    _add_estimate(run)
    _add_record(run)
    run.add_argument(
        "--metrics", action="store_true", help="print every metric; summary.json always has them"
    )
    run.add_argument(
        "--no-hint", action="store_true", help="skip the extra simulation that tests a fix for the bottleneck"
    )
    run.add_argument("--fresh", action="store_true", help="replace an existing run; other files stay")
    run.add_argument(
        "--traceback", action="store_true", help="show the whole traceback of a policy that fails"
    )
    run.set_defaults(subcommand=_lazy_command("one_run", "run"))


def _add_plan(subparsers: Any, chosen: str) -> None:
    plan = subparsers.add_parser(
        "plan",
        description="Estimate the best split of GPUs between training and rollout from formulas, and simulate the "
        "leading plans. `search` takes longer, and also varies the concurrency, the router and the mechanisms.",
    )
    _add_experiment(plan)
    if chosen == "plan":
        import_module("sim.cli.planning").add_arguments(plan)


def _add_report(subparsers: Any) -> None:
    report = subparsers.add_parser(
        "report",
        description="Print the result of a run, sweep or search, and write report.html, plots and timeline.json.",
    )
    report.add_argument("directory", type=Path, help="folder of a simulated or real run, a sweep or a search")
    report.add_argument("--out", type=Path, metavar="DIR", help="output folder (default: the given folder)")
    _add_details(report, "every metric, and the tables behind the result of a sweep or search")
    report.add_argument(
        "--point",
        metavar="VARIANT",
        help="the variant of a sweep to explain (default: your best policy, or else the largest gain)",
    )
    report.set_defaults(subcommand=_lazy_command("inspect", "report"))


def _add_compare(subparsers: Any) -> None:
    compare = subparsers.add_parser("compare")
    compare.add_argument("runs", type=Path, nargs=2, metavar="RUN", help="run directory")
    _add_details(compare, "every metric")
    compare.set_defaults(subcommand=_lazy_command("inspect", "compare"))


def _add_copy(subparsers: Any) -> None:
    copy = subparsers.add_parser("copy")
    copy.add_argument("example", help=f"a name from `list experiments`, such as {FIRST_JOB}")
    copy.add_argument(
        "--out",
        type=Path,
        metavar="DIR",
        help="folder to copy into (default: experiments; . for examples with code)",
    )
    copy.set_defaults(subcommand=_lazy_command("examples", "copy"))


def _add_list(subparsers: Any) -> None:
    listing = subparsers.add_parser(
        "list",
    )
    listing.add_argument(
        "what",
        nargs="?",
        default="all",
        choices=["all", "policies", "presets", "experiments", "metrics", "hardware", "costs"],
        metavar="WHAT",
        help="experiments (example jobs), policies, presets (workloads), hardware, metrics or costs "
        "(default: all of these)",
    )
    listing.add_argument(
        "--all", action="store_true", help="list every example job, instead of the main ones"
    )
    listing.set_defaults(subcommand=_lazy_command("inspect", "listing"))


def _add_replay(subparsers: Any) -> None:
    replay = subparsers.add_parser("replay")
    replay.add_argument(
        "directory",
        type=Path,
        nargs="+",
        help="run directories, sweeps (all their cells), or real runs (all their attempts)",
    )
    replay.add_argument(
        "--trust-code",
        action="store_true",
        help="execute the policy classes that a run from a notebook or script has saved in its folder",
    )
    replay.set_defaults(subcommand=_lazy_command("inspect", "replay"))


def _add_calibrate(subparsers: Any) -> None:
    calibrate = subparsers.add_parser(
        "calibrate",
        description="Fit the simulator's costs to a real run, or one engine's step times to measurement files.",
        epilog=f"{manual_page('reference/costs')} has the formats of the measurement files.",
    )
    add = calibrate.add_argument
    add("files", type=Path, nargs="*", metavar="FILE", help="an engine's measurements (CSV), in any order")
    add("--out", type=Path, required=True, metavar="CAL.yaml", help="calibration file to write")
    add(
        "--run",
        type=Path,
        help="folder of a real run; fit its trainer, transition and engine costs, and write them as config keys",
    )
    add = calibrate.add_argument_group("the engine that the files measured").add_argument
    add("--gpu", help="a name from `list hardware`")
    add("--model", help="a name from `list hardware`, or the path of a config.json")
    add("--tp", type=int, default=1, metavar="N", help="tensor-parallel size (default: 1)")
    add("--engine", default="vllm", help="engine name (default: vllm)")
    add("--engine-version", metavar="X.Y.Z", help="engine version")
    add("--dtype", default="bfloat16", help="data type of weights and KV cache (default: bfloat16)")
    limits = {"max-num-seqs": 256, "max-num-batched-tokens": 2048, "max-model-len": 40960, "block-size": 16}
    for name, default in limits.items():
        add(f"--{name}", type=int, default=default, metavar="N", help=f"as in vLLM (default: {default})")
    add(
        "--capture-tokens",
        type=int,
        default=0,
        metavar="N",
        help="largest CUDA graph (default: vLLM's for max-num-seqs)",
    )
    add(
        "--no-async-scheduling",
        action="store_false",
        dest="async_scheduling",
        help="the engine ran without asynchronous scheduling",
    )
    add(
        "--kv-capacity-tokens",
        type=int,
        default=0,
        metavar="N",
        help="KV cache size that the engine reported (default: from a facts file, else computed)",
    )
    add("--concurrency", type=int, default=0, metavar="N", help="concurrent trajectories in the trace")
    add = calibrate.add_argument_group("fitting").add_argument
    add(
        "--engine-from",
        type=Path,
        metavar="CAL.yaml",
        help="copy the model-independent coefficients from this calibration",
    )
    add(
        "--transfer-from",
        type=Path,
        metavar="CAL.yaml",
        help="scale this calibration to --gpu analytically, without measurements",
    )
    add(
        "--hold-out-half",
        action="store_true",
        help="fit to every second request of a log and report errors on the others",
    )
    add("--date", help="date to record in the calibration (default: today)")
    calibrate.set_defaults(subcommand=_lazy_command("fidelity", "calibrate_command"))


_ARMS = {
    "policy": "a router or method from `list policies`, or your own as file.py:Class",
    "admission": "an admission policy",
    "planner": "a planner, or none",
    "training": "a training policy",
}


def _add_sweep(subparsers: Any) -> None:
    sweep = subparsers.add_parser(
        "sweep",
        description="Compare policies over several seeds, with confidence intervals. To compare settings, "
        "list them under `sweep.axes` in the job file.",
    )
    _add_experiment(sweep)
    sweep.add_argument("--out", type=Path, metavar="DIR", help="output folder (default: runs/NAME)")
    for flag, what in _ARMS.items():
        sweep.add_argument(
            f"--{flag}", action="append", metavar="NAME", help=f"{what}; repeat it to compare several"
        )
    sweep.add_argument("--seeds", type=int, metavar="N", help="number of seeds (default: the job's, or 5)")
    _add_estimate(sweep)
    _add_record(sweep)
    _add_cell_options(sweep, "sweep")
    sweep.add_argument(
        "--shard",
        default="0/1",
        metavar="I/N",
        help="run only every N-th simulation, from number I (0-based)",
    )
    sweep.add_argument("--no-report", action="store_true", help="do not write report.html")
    _add_details(sweep, "more metrics, GPU time, bottlenecks and notes")
    sweep.set_defaults(subcommand=_lazy_command("running", "sweep"))


def _add_search(subparsers: Any, chosen: str) -> None:
    search = subparsers.add_parser(
        "search",
        description="Find a job's fastest setup by simulation: its GPU placement, TP size, concurrency, "
        "router and mechanisms. The winner is written to best.yaml. If the job names a model and tasks, "
        "`libra executor run` trains that file.",
    )
    _add_experiment(search)
    if chosen == "search":
        import_module("sim.cli.searching").add_arguments(search)
    _add_cell_options(search, "search")
    _add_details(search, "every setup tried, the winner's job, and notes")


def _add_details(parser: argparse.ArgumentParser, what: str) -> None:
    parser.add_argument("--details", action="store_true", help=f"also print {what}")


def _add_cell_options(parser: argparse.ArgumentParser, command: str) -> None:
    parser.add_argument(
        "--jobs",
        type=int,
        default=0,
        metavar="N",
        help=f"parallel simulations (default: one per core, or {DEFAULT_ELEMENTS} with --slurm)",
    )
    where = parser.add_argument_group("simulating on several machines").add_mutually_exclusive_group()
    where.add_argument(
        "--slurm", action="store_true", help="run as a Slurm job array, with the job file's slurm: block"
    )
    where.add_argument(
        "--ray", metavar="ADDRESS", help="run as Ray tasks: HOST:PORT, auto, or local for a new instance"
    )
    parser.add_argument(
        "--fresh", action="store_true", help=f"replace an existing {command}; other files stay"
    )


def _add_validate(subparsers: Any) -> None:
    validate = subparsers.add_parser("validate")
    add = validate.add_argument
    add("run", type=Path, nargs="?", help="run directory, or folder of a real run (its last attempt)")
    add("--trace", type=Path, metavar="CSV", help="closed-loop trace of one engine's turns")
    add("--requests", type=Path, metavar="CSV", help="open-loop log of one engine's requests")
    add(
        "--calibration",
        type=Path,
        action="append",
        metavar="CAL.yaml",
        help="calibration to use; for a RUN, one per TP size",
    )
    add("--concurrency", type=int, default=0, help="number of concurrent trajectories in the trace")
    add(
        "--deadline",
        type=float,
        metavar="S",
        help="time at which the trace was truncated, in seconds since its start",
    )
    for name in ("gpu", "model", "engine", "engine-version"):
        add(f"--{name}", help=f"the trace's {name}; a calibration that differs is rejected")
    add("--tp", type=int, help="the trace's TP size; a calibration that differs is rejected")
    add("--json", type=Path, metavar="OUT", help="write the metrics and signed errors to this file")
    add("--plot", type=Path, metavar="PNG", help="plot measured against simulated turn latency")
    add(
        "--fit",
        type=Path,
        metavar="EARLIER_RUN",
        help="fit a RUN's costs to this run (default: to RUN itself)",
    )
    add("--out", type=Path, help="folder for validation.json and the simulated RUN")
    add("--max-error", type=float, metavar="PCT", help="exit 1 if the makespan is off by more than this (%%)")
    validate.set_defaults(subcommand=_lazy_command("fidelity", "validate_command"))


def _add_experiment(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("experiment", type=Path, help=EXPERIMENT_HELP)
    add_sets(parser, "override a config key")
    parser.add_argument(
        "--allow-mixed",
        action="store_true",
        help="allow replicas with different cost sources (cost.rollout.allow_mixed)",
    )
    parser.add_argument(
        "--show-config", action="store_true", help="print every value and where it came from, then stop"
    )


def _add_estimate(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--estimate",
        action="store_true",
        help="simulate only as many steps as an estimate of the whole job needs",
    )


def _add_record(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--record",
        choices=["full", "summary"],
        default="full",
        help="full: all events, for replay and plots (default); summary: metrics only",
    )
