"""The `benchmark` command, which compares a user's scheduling method with reference methods."""

import argparse
import sys
from pathlib import Path
from typing import Any

from libra.config.document import apply_sets
from libra.config.reading.tree import Document
from libra.config.unchecked import value_at
from libra.core.errors import UserError
from libra.record.host import cpu_count
from libra.results.plots.style import png_bytes
from libra.system.command_line import add_sets
from libra.system.outputs import write_own_file
from libra.system.tables.writing import frame_csv_bytes
from sim.benchmarking.running import benchmark
from sim.runner.locks import next_writer


def add_arguments(subparsers: Any) -> None:
    """Register the `benchmark` subcommand and its arguments."""
    parser = subparsers.add_parser(
        "benchmark",
        description="Compare your method with the reference methods on a fixed suite, or on your own job. "
        "Name a policy as file.py:Class, package.module:Class, or by its built-in name.",
    )
    add = parser.add_argument
    add("--policy", help="your router")
    add("--admission", help="your admission policy")
    add("--planner", help="your planner")
    add("--training", help="your training policy")
    add_sets(parser, "a setting of your method, such as stream_training=true")
    add("--name", help="your method's row (default: the names of its policies)")
    add("--suite", help="v2, which is the default and the only suite")
    add(
        "--experiment",
        metavar="FILE",
        help="your own job or trace, as `search` takes it, in place of a suite",
    )
    add(
        "--scenario",
        action="append",
        dest="scenarios",
        metavar="NAME",
        help="only this scenario; may be repeated",
    )
    add(
        "--reference",
        action="append",
        dest="references",
        metavar="NAME",
        help="only this reference method; may be repeated",
    )
    add("--seeds", type=int, metavar="N", help="how many seeds are reported (default: the scenario's)")
    add(
        "--out",
        type=Path,
        default=Path("runs/benchmark"),
        help="folder of the results (default: %(default)s)",
    )
    add("--jobs", type=int, default=0, help="parallel simulations (default: one per core)")
    add(
        "--fresh", action="store_true", help="simulate everything again, the references too; other files stay"
    )
    add(
        "--details", action="store_true", help="print all methods and notes, and not only what concerns yours"
    )
    parser.set_defaults(subcommand=_benchmark_command)


def _benchmark_command(args: argparse.Namespace) -> int:
    """Run the benchmark, print and save its results, and return 1 if the user's method ever failed."""
    if args.jobs < 0:
        raise UserError(f"--jobs {args.jobs}: must be at least 1")
    document = Document({})
    apply_sets(document, args.sets)
    keys = [each.partition("=")[0].strip() for each in args.sets]
    given = ("admission", "planner", "training", "name", "suite", "experiment")
    given += ("scenarios", "references", "seeds", "out", "fresh")
    result = benchmark(
        args.policy,
        set={key: value_at(document, key) for key in keys},
        jobs=args.jobs or cpu_count(),
        **{name: getattr(args, name) for name in given},
    )
    print(result.details() if args.details else result)
    table, plot = result.directory / "benchmark.csv", result.directory / "benchmark.png"
    with next_writer(table):
        write_own_file(table, frame_csv_bytes(result.frame))
        write_own_file(plot, png_bytes(result.plot()))
    print(f"table: {table}\nplot: {plot}", file=sys.stderr)
    own = result.frame[result.frame["method"] == result.entry]
    return int((own["status"] == "failed").any())
