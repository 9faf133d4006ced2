"""Arguments and dispatch. Each verb is a function `(args) -> exit status` in a module of this package.

Only the module of the chosen verb is imported, because scipy, pandas and matplotlib take seconds to load.
"""

import argparse
import gc
import os
import sys
import traceback
from collections.abc import Callable, Collection, Sequence
from importlib import import_module
from pathlib import Path
from typing import Any

from libra.config._shipped import manual_page
from libra.config._sizes import check_command
from libra.core._names import nearest_names
from libra.core.errors import PolicyError, UserError, escape_unencodable_output, refused_by_file_system
from libra.core.invariants import InvariantViolation
from libra.policies.guard import breach
from libra.system.version import __version__
from sim.sweeps.config import DEFAULT_ELEMENTS

EXPERIMENT_HELP = "experiment file (*.yaml), or a name from `list experiments`"
_SWEEP_DETAILS = "a sweep's further metrics, regret, wins, GPU time, bottlenecks and training data"
_ONLY_REAL = ("submit", "preview", "images", "selftest", "status", "stop", "export")
"""The executor's verbs that the simulator lacks."""
_ONLY_IN_LIBRA = ("executor", "record")


def main(argv: Sequence[str] | None = None, prog: str = "python -m sim") -> int:
    """Run a verb and return the exit status."""
    escape_unencodable_output()
    words = sys.argv[1:] if argv is None else argv
    chosen = next((word for word in words if not word.startswith("-")), "")
    args = argparse.Namespace()
    try:
        check_command(words)
        args = _parser(chosen, prog).parse_args(words, argparse.Namespace(owns_process=argv is None))
        return args.verb(args)
    except UserError as error:
        if getattr(args, "traceback", False):
            traceback.print_exception(error)
        print(f"error: {error.worded()}", file=sys.stderr)  # A verb may go through a Python call.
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
        # Whoever read our output has left. Python flushes at exit once more: let that go nowhere.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 141
    except OSError as error:
        print(f"error: {refused_by_file_system(error)}", file=sys.stderr)
        return 2


def _verb(module: str, function: str) -> Callable[[argparse.Namespace], int]:
    def call(args: argparse.Namespace) -> int:
        verb = getattr(import_module(f"sim.cli.{module}"), function)
        if args.owns_process:
            gc.freeze()  # Collections, above all those at exit, then skip what the imports made.
        return verb(args)

    return call


def _parser(chosen: str, prog: str) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog=prog,
        description="Simulate resource management for agentic RL post-training.",
        epilog=f"Start with: {prog} search reasoning. Real training: libra executor --help. "
        "Profiling an agent: libra record --help",
    )
    parser.add_argument("--version", action="version", version=f"libra {__version__}")
    verbs = parser.add_subparsers(required=True, metavar="VERB")

    def add_from(module: str, name: str, summary: str) -> None:
        if name == chosen:
            import_module(f"sim.cli.{module}").add_arguments(verbs)
        else:
            verbs.add_parser(name, help=summary)

    add_from(
        "_advising", "advise", "read a verl, slime, NeMo RL or TRL job; print faster setups and their cost"
    )

    run = verbs.add_parser("run", help="simulate one experiment, and print its time and bottleneck")
    _add_experiment(run)
    run.add_argument("--out", type=Path, help="run directory (default: runs/NAME-run)")
    _add_record(run)
    run.add_argument(
        "--metrics", action="store_true", help="print every metric; summary.json always has them"
    )
    run.add_argument(
        "--no-hint", action="store_true", help="do not simulate a setting against the bottleneck"
    )
    run.add_argument("--fresh", action="store_true", help="replace an existing run; other files stay")
    run.add_argument(
        "--traceback", action="store_true", help="show the whole traceback of a policy that fails"
    )
    run.set_defaults(verb=_verb("_one_run", "run"))

    _add_sweep(verbs)
    _add_search(verbs, chosen)
    add_from("_benchmarking", "benchmark", "compare your policy with published methods on a fixed suite")

    plan = verbs.add_parser("plan", help="find the best split of GPUs between training and rollout")
    _add_experiment(plan)
    if chosen == "plan":
        import_module("sim.cli._plans.planning").add_arguments(plan)
    add_from("evaluating", "evaluate", "simulate plans for a few train steps: JSON in, step times out")
    add_from("fleet", "fleet", "simulate several pipelines on one pool of GPUs, and compare allocators")

    report = verbs.add_parser(
        "report", help="write report.html, plots and timeline.json for a run, sweep or search"
    )
    report.add_argument(
        "directory", type=Path, help="run or sweep directory, or folder of a real run (its last attempt)"
    )
    report.add_argument("--out", type=Path, help="output folder (default: the given directory)")
    _add_details(report, _SWEEP_DETAILS)
    report.add_argument(
        "--point", help="the arm of a sweep to explain (default: the best of your own, else the largest win)"
    )
    report.set_defaults(verb=_verb("inspect", "report"))

    _add_replay(verbs)
    _add_compare(verbs)
    _add_calibrate(verbs)
    _add_validate(verbs)
    add_from("accuracy", "route-accuracy", "measure the accuracy of remaining-length prediction")

    add_from("checking", "check", "describe a workload trace, or the job of an experiment")
    add_from("_acceptance", "acceptance", "measure how well speculative drafts are accepted on your rollouts")

    _add_list(verbs)
    _add_copy(verbs)
    if chosen and chosen not in verbs.choices:
        parser.exit(2, f"error: {chosen:.40}: is no verb; {_meant_verb(chosen, verbs.choices)}\n")
    return parser


def _meant_verb(given: str, verbs: Collection[str]) -> str:
    if given in _ONLY_REAL:
        return f"for real runs, it is `libra executor {given}`"
    if given in _ONLY_IN_LIBRA:
        return f"the command is `libra {given}`"
    return nearest_names(given, [*verbs, *_ONLY_IN_LIBRA])


def _add_compare(verbs: Any) -> None:
    compare = verbs.add_parser("compare", help="compare the step time and throughput of two runs")
    compare.add_argument("runs", type=Path, nargs=2, metavar="RUN", help="run directory")
    _add_details(compare, "every metric")
    compare.set_defaults(verb=_verb("inspect", "compare"))


def _add_copy(verbs: Any) -> None:
    copy = verbs.add_parser("copy", help="copy an example experiment, with the files it needs, to edit it")
    copy.add_argument("example", help="a name from `list experiments`, such as quickstart")
    copy.add_argument(
        "--out",
        type=Path,
        help="folder to copy into (default: experiments; . for examples with code)",
    )
    copy.set_defaults(verb=_verb("examples", "copy"))


def _add_list(verbs: Any) -> None:
    listing = verbs.add_parser(
        "list",
        help="list policies, presets, experiments, metrics, hardware and costs",
    )
    listing.add_argument(
        "what",
        nargs="?",
        default="all",
        choices=["all", "policies", "presets", "experiments", "metrics", "hardware", "costs"],
    )
    listing.set_defaults(verb=_verb("inspect", "listing"))


def _add_replay(verbs: Any) -> None:
    replay = verbs.add_parser("replay", help="verify that a run's recorded events reproduce its actions")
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
    replay.set_defaults(verb=_verb("inspect", "replay"))


def _add_calibrate(verbs: Any) -> None:
    calibrate = verbs.add_parser(
        "calibrate",
        help="fit an engine's step times, or all costs of a real run, to measurements",
        description="Fit the coefficients of one engine (GPU, model, TP size) to grids, mixed tables and a trace, or "
        f"to a log of requests. {manual_page('reference/costs')} has the file formats.",
    )
    add = calibrate.add_argument
    add("files", type=Path, nargs="*", metavar="FILE", help="measurements (CSV), any order")
    add("--out", type=Path, required=True, metavar="CAL.yaml", help="calibration file to write")
    add(
        "--run",
        type=Path,
        help="fit trainer, transition and engine costs to this run, and write them as settings",
    )
    add("--gpu", help="catalogue name (`sim list hardware`)")
    add("--model", help="catalogue name, or path of a config.json")
    add("--tp", type=int, default=1, help="tensor-parallel size (default: 1)")
    add("--engine", default="vllm", help="engine name (default: vllm)")
    add("--engine-version", metavar="X.Y.Z")
    add("--dtype", default="bfloat16", help="data type of weights and KV cache (default: bfloat16)")
    add("--max-num-seqs", type=int, default=128)
    add("--max-num-batched-tokens", type=int, default=2048)
    add("--max-model-len", type=int, default=40960)
    add("--block-size", type=int, default=16)
    add("--capture-tokens", type=int, default=0, help="largest CUDA graph (default: vLLM's for max-num-seqs)")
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
        help="KV cache size that the engine reported (default: from a facts file, else computed)",
    )
    add("--concurrency", type=int, default=0, help="number of concurrent trajectories in the trace")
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
    calibrate.set_defaults(verb=_verb("fidelity", "calibrate_verb"))


_ARMS = {
    "policy": "a router or a method of `libra list policies`, or file.py:Class",
    "admission": "an admission policy",
    "planner": "a planner, or none",
    "training": "a training policy",
}


def _add_sweep(verbs: Any) -> None:
    sweep = verbs.add_parser("sweep", help="simulate a grid of experiments x seeds, then report")
    _add_experiment(sweep)
    sweep.add_argument("--out", type=Path, help="sweep directory (default: runs/NAME)")
    for flag, what in _ARMS.items():
        sweep.add_argument(
            f"--{flag}", action="append", metavar="NAME", help=f"an arm: {what}; may be repeated"
        )
    sweep.add_argument("--seeds", type=int, metavar="N", help="how many seeds (default: the experiment's)")
    _add_record(sweep)
    _add_cell_options(sweep, "sweep")
    sweep.add_argument("--shard", default="0/1", help="i/n: run only every n-th cell, from cell i (0-based)")
    sweep.add_argument("--no-report", action="store_true", help="do not write report.html")
    _add_details(sweep, _SWEEP_DETAILS)
    sweep.set_defaults(verb=_verb("running", "sweep"))


def _add_search(verbs: Any, chosen: str) -> None:
    search = verbs.add_parser("search", help="find the fastest setup by simulation, and write its experiment")
    _add_experiment(search)
    if chosen == "search":
        import_module("sim.cli.searching").add_arguments(search)
    _add_cell_options(search, "search")
    _add_details(search, "every setup, the winner's job, each change, and the choices' intervals")


def _add_details(parser: argparse.ArgumentParser, what: str) -> None:
    parser.add_argument("--details", action="store_true", help=f"also print {what}")


def _add_cell_options(parser: argparse.ArgumentParser, verb: str) -> None:
    parser.add_argument(
        "--jobs",
        type=int,
        default=0,
        help=f"cells at a time (default: one per core; with --slurm {DEFAULT_ELEMENTS})",
    )
    where = parser.add_mutually_exclusive_group()
    where.add_argument(
        "--slurm", action="store_true", help="run as a Slurm job array, with the experiment's slurm: block"
    )
    where.add_argument(
        "--ray", metavar="ADDRESS", help="run as Ray tasks: HOST:PORT, auto, or local for a new instance"
    )
    parser.add_argument("--fresh", action="store_true", help=f"replace an existing {verb}; other files stay")
    parser.add_argument(
        "--allow-code-change",
        action="store_true",
        help=f"resume a {verb} that another version of Libra or of a policy began",
    )


def _add_validate(verbs: Any) -> None:
    validate = verbs.add_parser(
        "validate", help="simulate a recorded run or engine trace and report the simulator's errors"
    )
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
        add(f"--{name}", help=f"the trace's {name}; a calibration that differs is refused")
    add("--tp", type=int, help="likewise")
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
    validate.set_defaults(verb=_verb("fidelity", "validate_verb"))


def _add_experiment(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("experiment", type=Path, help=EXPERIMENT_HELP)
    parser.add_argument(
        "--set",
        action="append",
        default=[],
        metavar="KEY.PATH=VALUE",
        dest="sets",
        help="override a config key; may be repeated",
    )
    parser.add_argument(
        "--allow-mixed",
        action="store_true",
        help="allow replicas with different cost sources (cost.rollout.allow_mixed)",
    )
    parser.add_argument(
        "--show-config", action="store_true", help="print every value and where it came from, then stop"
    )


def _add_record(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--record",
        choices=["full", "summary"],
        default="full",
        help="full: all events, for replay and plots (default); summary: metrics only",
    )
