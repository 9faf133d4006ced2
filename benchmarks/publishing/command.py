"""What the studies' command lines share."""

import argparse
import sys
from collections.abc import Callable

from libra.core.errors import UserError, refused_by_file_system
from libra.record.host import cpu_count


def add_jobs(parser: argparse.ArgumentParser) -> None:
    """Declare `--jobs`."""
    parser.add_argument("--jobs", type=_positive, default=cpu_count(), help="simulations at a time")


def _positive(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"is {text}; give a whole number of 1 or more")
    return int(text)


def status_of(main: Callable[[], int]) -> int:
    """Run a command, and return its exit status. Bad input gets one line, and the status 2."""
    try:
        return main()
    except UserError as error:
        print(f"error: {error}", file=sys.stderr)
    except OSError as error:
        print(f"error: {refused_by_file_system(error)}", file=sys.stderr)
    return 2
