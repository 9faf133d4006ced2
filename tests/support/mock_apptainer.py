"""A mock of Apptainer's command line. It starts nothing and runs no command, but answers as a good image does."""

import base64
import io
import tarfile

from executor.tasks.repos.workspaces import STARTED
from tests.support import apptainer

_SCRIPT = """#!/bin/sh
{always}
case "$1 $2" in
"version ") echo 1.4.5 ;;
"instance start") {start} ;;
exec*)
    cat >/dev/null; echo '{started}'
    case "$*" in
    *"-printf"*) printf %s {listing} ;;
    *"base64 -w 0"*) echo {tests} ;;
    *"tar -xz"*) printf '=== short test summary info ===\\nPASSED r2e_tests/test_1.py::test_value\\n' ;;
    esac ;;
esac
"""


def write_program(folder, start="true", always=""):
    """Write `apptainer` into a folder. start: the shell code of `instance start`. always: runs in every call."""
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w:gz") as files:
        files.addfile(tarfile.TarInfo("run_tests.sh"))
    tests = base64.b64encode(archive.getvalue()).decode()
    listing = base64.b64encode(b"d 0\0.\0").decode()
    script = _SCRIPT.format(always=always, start=start, started=STARTED, tests=tests, listing=listing)
    apptainer.write_program(folder / "apptainer", script)
    return folder


def write_rows(folder, count=1):
    """Write a data set whose rows share one unpacked image, and return its path."""
    for name in ("bin", "testbed", ".singularity.d"):
        (folder / "image" / name).mkdir(parents=True, exist_ok=True)
    (folder / "image/bin/sh").touch()
    rows = (apptainer.row_of(folder / "image", problem_statement=f"task {number}") for number in range(count))
    return str(apptainer.write_rows(folder, *rows))
