"""What the benchmarks that score searches share."""

import argparse
import contextlib
import io
import tempfile
import warnings
from collections.abc import Iterator
from pathlib import Path

from benchmarks.publishing.command import add_jobs


@contextlib.contextmanager
def quiet_folder() -> Iterator[Path]:
    """Yield a temporary folder, and discard what the block prints. Warnings stay off in this process."""
    warnings.simplefilter("ignore")
    said = io.StringIO()
    with (
        tempfile.TemporaryDirectory() as folder,
        contextlib.redirect_stdout(said),
        contextlib.redirect_stderr(said),
    ):
        yield Path(folder)


def parse_drawn_jobs(parser: argparse.ArgumentParser, count: int) -> tuple[range, int]:
    """Read the command line, and return the numbers of the jobs to draw and how many run at a time."""
    add_jobs(parser)
    parser.add_argument(
        "--count", type=int, default=count, metavar="N", help=f"how many jobs (default: {count})"
    )
    parser.add_argument(
        "--first", type=int, default=0, metavar="N", help="the first job's number (default: 0)"
    )
    args = parser.parse_args()
    if args.count < 1:
        parser.error("give a --count of 1 or more")
    return range(args.first, args.first + args.count), args.jobs
