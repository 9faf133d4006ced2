"""Exports each simulation in a training job's sweep as a config file that the executor can run."""

import os
import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

from libra.config.reading.moved import with_origin
from libra.core.error_parts import ANOTHER_OUT
from libra.core.errors import UserError
from libra.job.loading.steps import is_real_job
from libra.job.planned_file import dumped, standing_alone
from libra.job.policies.snapshots import move_to_files, spare_copies
from libra.job.sources.cell_files import HEADER, JOBS, cell_file
from libra.system import atomic
from libra.system.outputs import has_mark, is_unedited, keep_numbered, write_own_file
from sim.sweeps.execute import is_finished
from sim.sweeps.grid import Cell


def write_jobs(directory: Path, cells: Sequence[Cell]) -> None:
    """Export each sweep simulation of a training job as a config file that the executor can run.

    A finished simulation's existing file is kept. Raises `UserError` if writing fails.
    """
    try:
        for cell in cells:
            file = cell_file(directory, cell.name)
            if not is_real_job(cell.document) or (file.exists() and is_finished(directory, cell.name)):
                continue
            file.parent.mkdir(exist_ok=True)
            document = standing_alone(cell.document.copy())
            copies: dict[str, str] = {}
            with suppress(UserError):  # The executor will report that the class must be moved to a module.
                saved = move_to_files(document, file.parent, by_hash=True)
                copies, spares = spare_copies(document)
                for name, content in (spares | saved).items():
                    atomic.write_file(
                        file.parent / name, content, partial=file.with_name(f".{os.getpid()}.part")
                    )
            write_own_file(
                file, with_origin(f"{HEADER}: {cell.name}\n{dumped(document)}", file.parent, copies)
            )
    except OSError as error:
        raise UserError(
            f"cannot be written ({error.strerror})", place=directory / JOBS, fix=ANOTHER_OUT
        ) from error


def job_files(directory: Path) -> list[Path]:
    """Return the training configs exported by a sweep, which `--fresh` deletes.

    Saved policy files are excluded, because training runs need them to resume.
    """
    files = (directory / JOBS).glob("*seed=*.yaml")
    return [file for file in files if re.search(r"seed=\d+$", file.stem) and has_mark(file, HEADER.encode())]


def keep_edited_jobs(files: Iterable[Path]) -> None:
    """Keep the exported configs among `files` under a number if the user may have edited them."""
    for file in files:
        if file.parent.name == JOBS and file.is_file() and not is_unedited(file):
            keep_numbered(file)
