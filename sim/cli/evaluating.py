"""The `evaluate` command, which simulates the step times of GPU allocation plans.

Another process calls it to choose between plans.
"""

import argparse
import sys
from pathlib import Path
from typing import Any

from libra.core.errors import UserError
from libra.system.text import decoded_text
from sim.runner.plan_requests import answer_to


def add_arguments(subparsers: Any) -> None:
    """Register the `evaluate` subcommand and its arguments."""
    parser = subparsers.add_parser(
        "evaluate",
        description="Simulate an experiment under several plans, on trajectories drawn from a history. The request "
        "format is in sim/runner/plan_requests.py.",
    )
    parser.add_argument(
        "request", type=Path, nargs="?", metavar="REQUEST.json", help="the request (default: stdin)"
    )
    parser.set_defaults(subcommand=evaluate)


def evaluate(args: argparse.Namespace) -> int:
    """Read a JSON request from a file or stdin, and print the simulated step time of each plan in it."""
    path: Path | None = args.request
    try:
        text = sys.stdin.read() if path is None else decoded_text(path.read_bytes())
    except UnicodeDecodeError:
        raise UserError(f"{path or 'stdin'}: not UTF-8 text; give a request in JSON") from None
    except OSError as error:
        raise UserError(f"{path}: cannot be read ({error.strerror}); give a request in JSON") from None
    print(answer_to(text, str(path or "stdin"), Path() if path is None else path.parent))
    return 0
