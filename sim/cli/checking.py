"""The `check` command, which validates and summarizes a workload trace or a job config.

It keeps imports to a minimum, because it is run on large files.
"""

import argparse
from pathlib import Path
from typing import Any, cast, get_args

from libra.config.reading.locating import named_experiments
from libra.core.errors import UserError
from libra.core.presenting import note_lines, warning_lines
from libra.system.command_line import add_sets
from libra.workloads.check import check_trace
from libra.workloads.formats.detect import FORMAT_NAMES
from libra.workloads.formats.trace import BLOCK_TOKENS, TimeUnit


def add_arguments(subparsers: Any) -> None:
    """Register the `check` subcommand and its arguments."""
    parser = subparsers.add_parser(
        "check",
        description="Validate and describe a table or log of rollouts, or show a job file's values and their "
        "origins.",
        epilog=f"A table's format is detected from its content: Libra's own columns, {', '.join(FORMAT_NAMES)}. "
        "The options for tables match the keys under `workload` in a job file.",
    )
    add = parser.add_argument
    add(
        "trace",
        type=Path,
        metavar="FILE",
        help="job file, table (CSV, TSV, JSON, JSONL or Parquet, plain or gzipped), folder of logs, or run",
    )
    add(
        "--column",
        action="append",
        default=[],
        metavar="NAME=YOURS",
        help="read Libra's column NAME from the file's column or dotted path YOURS; may be repeated",
    )
    add = parser.add_argument_group("reading a table").add_argument
    add("--limit", type=int, metavar="N", help="only the first N requests or trajectories")
    add("--tokenizer", help="tokenizer.json, its folder, or a Hugging Face model (default: an estimate)")
    add("--time-unit", choices=get_args(TimeUnit), help="unit of arrival times (default: that of the format)")
    add("--block-tokens", type=int, default=BLOCK_TOKENS, metavar="N", help="tokens of a block in hash_ids")
    add_sets(parser, "override a key of a job")
    parser.add_argument("--details", action="store_true", help="also print a job's default values, and notes")
    parser.set_defaults(subcommand=check)


def check(args: argparse.Namespace) -> int:
    """Validate a workload trace or a job config, and print a summary of it."""
    if _is_experiment(args.trace):
        return _check_experiment(args)
    if args.sets or args.details:
        raise UserError(
            "is a trace, and --set and --details are for experiments", place=args.trace, fix="leave them out"
        )
    summary = check_trace(
        args.trace,
        columns=dict(map(_pair, args.column)),
        limit=args.limit,
        tokenizer=args.tokenizer,
        time_unit=args.time_unit,
        block_tokens=args.block_tokens,
    )
    verdict = "readable" if summary.warnings else "good"
    print(f"{summary.path}: a {verdict} trace of kind {summary.kind} (format: {summary.format})")
    print(*summary.overview, *warning_lines(summary.warnings), sep="\n")
    for name, figure in summary.figures.items():
        print(f"  {name:32s} {_format_metric(figure)}")
    for line in note_lines(each for each in summary.problems if each not in summary.warnings):
        print(f"  {line}")
    return 0


def _is_experiment(given: Path) -> bool:
    if given.suffix.lower() in (".yaml", ".yml"):
        return True
    return not given.exists() and given.as_posix() in named_experiments()


def _check_experiment(args: argparse.Namespace) -> int:
    from sim.api.job_check import CheckedJob  # Imported late, because it loads pandas and the simulator.
    from sim.cli.loading import load_job, notes_for

    of_traces = (args.column, args.limit, args.tokenizer, args.time_unit)
    if args.block_tokens != BLOCK_TOKENS or any(each not in (None, []) for each in of_traces):
        raise UserError(
            "is an experiment, and the options given are for traces",
            place=args.trace,
            fix="set them under workload",
        )
    args.experiment = args.trace
    notes = notes_for(args)
    checked = CheckedJob(load_job(args, notes.add))
    print(checked.details() if args.details else checked, flush=True)
    notes.print()
    return 0


def _pair(text: str) -> tuple[str, str]:
    ours, _, theirs = (part.strip() for part in text.partition("="))
    if not ours or not theirs:
        raise UserError(
            f"--column {text}: write Libra's name, = and the file's, as in prompt_tokens=input_len"
        )
    return ours, theirs


def _format_metric(figure: object) -> str:
    """Format a number, or a mapping such as percentiles, on one line."""
    if isinstance(figure, dict):
        return "  ".join(
            f"{key}: {_format_metric(value)}" for key, value in cast(dict[str, object], figure).items()
        )
    return f"{figure:,.4g}" if isinstance(figure, float) else str(figure)
