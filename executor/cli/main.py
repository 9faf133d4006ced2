"""Argument parsing and dispatch for the executor's command line.

Each command is a function `(args) -> exit status`. It is imported after the arguments are parsed, so that
`--help` works without the `executor` extra.
"""

import argparse
import os
import sys
from collections.abc import Iterable, Sequence
from contextlib import nullcontext, redirect_stderr
from importlib import import_module
from pathlib import Path
from typing import Any, Final, TextIO, cast

from executor.cli.error_file import report, say
from executor.system import progress
from executor.system.importing import lasting_imports
from libra.config.install_paths import install_executor
from libra.config.launchers import LAUNCHERS
from libra.core.errors import PolicyError, UserError, escape_unencodable_output, file_system_error
from libra.job.sizes import check_command
from libra.system.command_line import Command, HelpAll, Parser, add_sets, command_list
from libra.system.secrets import without_secrets
from libra.system.version import __version__
from libra.usercode import submitted as _submitted

_EXTRA = frozenset(
    {"aiohttp", "prometheus_client", "torch", "megatron", "transformers", "tokenizers", "huggingface_hub"}
    | {"safetensors", "math_verify", "tensorboardX", "jinja2"}
)
"""The import names of the packages that the `executor` extra installs."""

_GROUPS: Final = {
    "Prepare": (
        Command(
            "check", "validate a job and show what would start, without training", "job.yaml --plan-only"
        ),
        Command("preview", "show the first prompts, and the rewards of their correct answers", "job.yaml"),
        Command("selftest", "test this machine or a cluster with a tiny model", "job.yaml --submit"),
        Command("images", "build and verify the container images of an r2e_gym job", "job.yaml"),
    ),
    "Train": (
        Command(
            "run",
            "train on this machine, or resume from the newest checkpoint",
            "train/lookup_cpu --out runs/train",
            "--set --out --fresh",
        ),
        Command(
            "submit",
            "queue the job on Slurm; --dry-run only prints the batch script",
            "job.yaml --dry-run",
            "--dry-run --set --out --fresh",
        ),
    ),
    "Follow a run": (
        Command("status", "show a run's state, progress, GPU-hours and first error", "runs/train"),
        Command("stop", "stop a run after the current train step, with a checkpoint", "runs/train --wait"),
        Command("export", "write a checkpoint as a Hugging Face model folder", "runs/train --out model"),
    ),
}
COMMANDS: Final = {command.name: command for group in _GROUPS.values() for command in group}
_PROG: Final = "libra executor"


def main(argv: Sequence[str] | None = None) -> int:
    """Parse the command line, run the chosen command and return its exit status."""
    escape_unencodable_output()
    args = _parser().parse_args(argv, argparse.Namespace(own_process=argv is None))
    try:
        check_command(sys.argv[1:] if argv is None else argv)
        _use_submitted_files(args)
    except UserError as error:
        report(error, args.error_file)
        return 2
    try:
        with (
            redirect_stderr(cast(TextIO, RedactedStream(sys.stderr))),
            progress.reporting(say) if args.subcommand == ("running", "run") else nullcontext(),
        ):
            return _dispatch(args)
    except ModuleNotFoundError as error:
        package = (error.name or "").partition(".")[0]
        if package not in _EXTRA:
            raise
        missing = UserError(f"the executor needs the package {package}; run `{install_executor()}`")
        report(missing, args.error_file)
        return 2


def _use_submitted_files(args: argparse.Namespace) -> None:
    """With `--as-submitted`, read config and user code from the copies that `submit` saved.

    Child processes read the same copies.

    Raises:
        UserError: If the folder of copies does not exist.
    """
    os.environ.pop(_submitted.VARIABLE, None)
    if args.subcommand == ("jobs", "submit"):
        os.environ.pop("SLURM_JOB_ID", None)  # A notebook may itself run in an unrelated Slurm job.
    if (folder := getattr(args, "as_submitted", None)) is not None:
        if not folder.is_dir():
            raise UserError(f"--as-submitted {folder}: there is no such folder; submit the job again")
        os.environ[_submitted.VARIABLE] = str(folder.resolve())
        _submitted.redirect_imports()


def _dispatch(args: argparse.Namespace) -> int:
    module, function = args.subcommand
    with progress.stage("driver", "importing"), lasting_imports() if args.own_process else nullcontext():
        from executor.startup.shared_files import copies_first
        from executor.storage.roots import is_fleet_file
        from executor.storage.run_state import GOES_ON, Exit

        subcommand = getattr(import_module(f"executor.cli.{module}"), function)
    try:
        if "experiment" in args and is_fleet_file(args.experiment):
            if getattr(args, "plan_only", False):
                raise UserError(
                    f"--plan-only: {args.experiment} is a fleet; check its pipelines' experiments"
                )
            if module == "images":
                raise UserError(f"{args.experiment} is a fleet; name one of its pipelines' experiments")
            if getattr(args, "submit", False):
                raise UserError(f"--submit: {args.experiment} is a fleet; check it under salloc")
            fleet = import_module("executor.cli.fleet")
            subcommand = fleet.show_config if args.show_config else getattr(fleet, function)
        resumes = "experiment" in args and not getattr(args, "fresh", False)
        with copies_first(getattr(args, "out", None) if resumes else None):
            return subcommand(args)
    except UserError as error:
        report(error, args.error_file)
        return Exit.REFUSED
    except PolicyError as error:
        report(UserError(str(error)), args.error_file)
        return Exit.FAILED
    except KeyboardInterrupt:
        print(f"interrupted; {GOES_ON}", file=sys.stderr)
        return Exit.STOPPED
    except OSError as error:
        report(file_system_error(error), args.error_file)
        return Exit.REFUSED


def _parser() -> argparse.ArgumentParser:
    parser = Parser(prog=_PROG)
    parser.page = help_page()
    parser.add_argument("--help-all", action=HelpAll, nargs=0, const=parser.page)
    parser.add_argument("--version", action="version", version=f"libra {__version__}")
    parser.add_argument("--error-file", type=Path, help=argparse.SUPPRESS)  # Used by the Python API.
    subparsers = parser.add_subparsers(required=True, metavar="COMMAND", prog=_PROG)

    run = subparsers.add_parser("run")
    run.set_defaults(subcommand=("running", "run"))
    submit = subparsers.add_parser("submit")
    submit.set_defaults(subcommand=("jobs", "submit"), launcher="slurm")
    submit.add_argument(
        "--dry-run",
        action="store_true",
        help="print the batch script and submit nothing; needs no Slurm, weights or vLLM",
    )
    check = subparsers.add_parser("check")
    check.set_defaults(subcommand=("checking", "check"))
    check.add_argument(
        "--plan-only",
        action="store_true",
        help="check only settings, layout and memory; the default for a GPU job on a machine that cannot run it",
    )
    check.add_argument(
        "--submit",
        action="store_true",
        help="check the nodes too, in a short Slurm job: addresses, ports, shared folder, versions and bandwidth",
    )
    preview = subparsers.add_parser("preview")
    preview.set_defaults(subcommand=("previewing", "preview"), launcher=None)
    preview.add_argument("--rows", type=int, default=3, metavar="N", help="tasks to show (default: 3)")
    for subcommand in (run, submit, check, preview):
        _add_experiment(subcommand, has_folder=subcommand is not preview)
    _add_images(subparsers)
    for subcommand in (run, submit):
        subcommand.add_argument(
            "--fresh",
            action="store_true",
            help="first delete the run in that folder, with its checkpoints and final model",
        )
    run.add_argument(
        "--as-submitted",
        type=Path,
        metavar="DIR",
        help="read settings and code from the copies that `submit` made",
    )
    for subcommand in (run, check):
        subcommand.add_argument(
            "--launcher",
            choices=list(LAUNCHERS),
            help="where to start engines and trainer (overrides executor.launcher)",
        )

    _add_selftest(subparsers)
    _add_run_folder_commands(subparsers)
    for name, each in subparsers.choices.items():
        each.command = COMMANDS[name]
    return parser


def _add_images(subparsers: Any) -> None:
    images = subparsers.add_parser("images")
    images.set_defaults(subcommand=("images", "images"), launcher=None)
    _add_experiment(images, has_folder=False)
    images.add_argument(
        "--archives",
        type=Path,
        metavar="DIR",
        help="build from these files of `docker save`, not from a registry",
    )
    images.add_argument(
        "--unpacked", action="store_true", help="write folders, for sites that cannot mount SIF files"
    )
    images.add_argument("--jobs", type=int, default=2, metavar="N", help="images at once (default: 2)")
    images.add_argument("--again", action="store_true", help="try again the true fixes that did not earn 1")


def _add_selftest(subparsers: Any) -> None:
    selftest = subparsers.add_parser("selftest")
    selftest.set_defaults(subcommand=("selftest", "selftest"))
    selftest.add_argument(
        "job",
        type=Path,
        nargs="?",
        help="a job file, of which only the hardware, the slurm block and the interpreters are used",
    )
    selftest.add_argument("--submit", action="store_true", help="run in a Slurm job, and wait for it")
    add_sets(selftest, "override one of those keys")
    selftest.add_argument(
        "--launcher", choices=list(LAUNCHERS), help="slurm uses the allocation that this command runs in"
    )
    selftest.add_argument(
        "--only", action="append", default=[], metavar="CHECK,...", help="run only these rows of the table"
    )
    selftest.add_argument("--out", type=Path, help="a new or empty folder (default: runs/selftest-TIME)")
    selftest.add_argument("--in-job", action="store_true", help=argparse.SUPPRESS)


def _add_run_folder_commands(subparsers: Any) -> None:
    status = subparsers.add_parser("status")
    status.set_defaults(subcommand=("jobs", "status"))
    status.add_argument("--json", action="store_true", help="print the status as JSON")
    stop = subparsers.add_parser("stop")
    stop.set_defaults(subcommand=("jobs", "stop"))
    stop.add_argument(
        "--now", action="store_true", help="stop at once, losing the steps since the last checkpoint"
    )
    stop.add_argument("--wait", action="store_true", help="wait until the run has ended")
    for subcommand in (status, stop):
        subcommand.add_argument(
            "run", metavar="RUN_OR_JOB", help="the run's folder, the id of its Slurm job, or a fleet file"
        )

    export = subparsers.add_parser("export")
    export.set_defaults(subcommand=("exporting", "export"))
    export.add_argument("run", type=Path, metavar="RUN", help="the run's folder, or one of its checkpoints")
    export.add_argument("--out", type=Path, required=True, metavar="DIR", help="a new or empty folder")
    export.add_argument("--step", type=int, metavar="N", help="the checkpoint's step (default: the newest)")
    export.add_argument(
        "--model", help="folder or hub id to take config and tokenizer from (default: the run's)"
    )


def _add_experiment(parser: argparse.ArgumentParser, *, has_folder: bool) -> None:
    parser.add_argument("experiment", type=Path, help="job or fleet file (*.yaml), or the name of an example")
    add_sets(parser, "override a config key")
    parser.add_argument(
        "--cell",
        metavar="AXIS=POINT,...",
        help="train this variant of a sweep; give the sweep's file or folder as the job",
    )
    if has_folder:
        parser.add_argument(
            "--out", type=Path, metavar="DIR", help="folder of the run (default: runs/NAME-real)"
        )
    parser.add_argument(
        "--show-config", action="store_true", help="print every value and where it came from, then stop"
    )


def help_page() -> str:
    """Return the text that the top-level `--help` prints."""
    lines = [
        "Train on vLLM with Megatron-Core or FSDP2, under the same policies that the simulator runs.",
        "",
        f"example: {_PROG} run {COMMANDS['run'].example}",
        f"usage:   {_PROG} COMMAND [options]",
        "",
        command_list(_GROUPS, show_all=True),
        "",
        f"`{_PROG} COMMAND --help` explains a command. `python -m executor` is the same program.",
    ]
    return "\n".join(lines) + "\n"


class RedactedStream:
    """A wrapper of `stream` that removes secrets from each piece of text that is written."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def write(self, text: str) -> int:
        """Write `text` without its secrets."""
        self._stream.write(without_secrets(text))
        return len(text)

    def writelines(self, lines: Iterable[str]) -> None:
        """Write each of `lines` without its secrets."""
        for line in lines:
            self.write(line)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)
