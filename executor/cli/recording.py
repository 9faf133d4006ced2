"""The `libra record` command, a proxy that records an agent's calls to the user's own server.

It needs neither torch nor a model.
"""

import argparse
from collections.abc import Sequence
from importlib import import_module
from pathlib import Path

from executor.cli.error_file import say
from libra.core.errors import UserError, escape_unencodable_output, refused_by_file_system
from libra.system.command_line import Command, Parser


def main(argv: Sequence[str]) -> int:
    """Run `libra record` and return its exit status."""
    escape_unencodable_output()
    args = _parser().parse_args(argv)
    try:
        _check(args)
        return import_module("executor.tasks.agents.recorder").record(args, say)
    except UserError as error:
        say(f"error: {error}")
    except OSError as error:
        say(f"error: {refused_by_file_system(error)}")
    return 2


def _check(args: argparse.Namespace) -> None:
    if not args.upstream.startswith(("http://", "https://")):
        raise UserError(
            f"--upstream {args.upstream}: give the server's base URL, such as http://127.0.0.1:8000/v1"
        )
    if args.out.suffix != ".csv":
        raise UserError(f"--out {args.out}: the trace is a CSV file; end its name with .csv")
    if args.out.exists():
        raise UserError(f"--out {args.out}: exists already; name another file, or remove it")
    if bool(args.data) != bool(args.function or args.command):
        raise UserError("--data and one of --function or --command go together; give both or neither")
    for name in ("samples", "concurrency", "limit", "timeout_s", "max_body_bytes"):
        flag, value = f"--{name.replace('_', '-')}", getattr(args, name)
        if value is not None and not 0 < value < float("inf"):
            raise UserError(f"{flag}: must be positive, got {value}")
        if value is not None and not args.data and name != "max_body_bytes":
            raise UserError(
                f"{flag}: applies only to an agent that Libra starts; add --data, or leave it out"
            )
    if args.port is not None and (args.data or not 0 <= args.port < 2**16):
        raise UserError(f"--port {args.port}: must be a port number, and applies only without --data")
    if args.api_key_variable and not args.data:
        raise UserError("--api-key-variable: without --data, the agent's own key is passed on; leave it out")


def _parser() -> argparse.ArgumentParser:
    parser = Parser(
        prog="libra record",
        description="Record an agent's calls to your own OpenAI-compatible server as a workload for the simulator.",
        epilog="Without --data, it serves until Ctrl-C, and you run your agent against the URL that it prints.",
    )
    parser.command = Command("record", "", "--upstream http://127.0.0.1:8000/v1 --out turns.csv")
    add = parser.add_argument
    add("--upstream", required=True, metavar="URL", help="the server's base URL, usually ending in /v1")
    add("--out", type=Path, required=True, metavar="FILE.csv", help="the trace to write")
    add("--port", type=int, help="the loopback port to serve on (default: a free one)")
    add("--max-body-bytes", type=int, metavar="N", help="size limit of a request (default: 8 MiB)")
    starting = parser.add_argument_group("starting the agent, as training does")
    add = starting.add_argument
    add("--data", metavar="PATH", help="rows to run it on: a JSON Lines, Parquet, JSON or CSV file")
    agent = starting.add_mutually_exclusive_group().add_argument
    agent("--function", metavar="FILE.py:NAME", help="the agent, called with (row, base_url, api_key)")
    agent("--command", metavar="TEXT", help="the agent as a shell command")
    add("--samples", type=int, metavar="N", help="trajectories for each row (default: 1)")
    add("--concurrency", type=int, metavar="N", help="agents at a time (default: 8)")
    add("--limit", type=int, metavar="N", help="use only the first N rows")
    add(
        "--timeout-s",
        type=float,
        metavar="S",
        help="time limit of a trajectory, with its calls (default: 1800)",
    )
    add("--api-key-variable", metavar="NAME", help="the environment variable that holds the server's key")
    return parser
