"""Folders outside /tmp, hosts with a chosen sandbox or none, and the list of what a model's commands might try.

Everything on that list is a marked file, process or server that the test makes itself.
"""

import asyncio
import contextlib
import functools
import os
import shutil
import socket
import subprocess
import tempfile
from pathlib import Path

import pytest

from executor.tasks.tools import sandbox
from executor.tasks.tools.workspace import remove_tree

ROOT = Path(__file__).resolve().parents[2]
MARK = "canary-7f3a91c2e5"
WAYS = dict(
    zip(
        ("bubblewrap", "unshare", "unshare without root", "setuid bubblewrap"),
        sandbox._CONFINING_PREFIXES,
        strict=True,
    )
)
PRIVATE_FILES = {
    "the data": "project/data/tasks.jsonl",
    "the evaluation data": "project/held/tasks.jsonl",
    "the job file": "project/job.yaml",
    "the run's samples": "project/out/samples",
    "the Hub's token": "project/hub/token",
    "a file in the home folder": "home/notes",
    "another episode's folder": "temporary/other/file",
}


@functools.cache
def can_confine():
    return asyncio.run(sandbox.Isolation.find(network=False)).name == "net+pid+files"


def require_containment():
    """Skip a test on a machine without namespaces, or fail it in CI."""
    if not can_confine():
        (pytest.fail if os.environ.get("REQUIRE_SYSTEM_PACKAGES") else pytest.skip)("no namespaces here")


def confine_by(way, monkeypatch):
    """Leave the sandbox only one of its `WAYS`."""
    require_containment()
    if shutil.which(WAYS[way][0], path=os.defpath) is None or (way == "unshare" and os.getuid()):
        pytest.skip(f"no {way}")
    monkeypatch.setattr(sandbox, "_CONFINING_PREFIXES", (WAYS[way],))


@pytest.fixture
def no_namespaces(monkeypatch):
    """A host on which neither bubblewrap nor `unshare` works."""
    broken = (("unshare", "--no-such-option"), ("no-such-program",))
    monkeypatch.setattr(sandbox, "_CONFINING_PREFIXES", broken)
    monkeypatch.setattr(sandbox, "_OPEN_PREFIXES", broken)


@contextlib.contextmanager
def folder_in(parent):
    parent.mkdir(exist_ok=True)
    folder = Path(tempfile.mkdtemp(prefix="libra-test-", dir=parent))
    folder.chmod(0o755)  # Apptainer may run as another user.
    try:
        yield folder
    finally:
        remove_tree(folder)


@pytest.fixture
def outside():
    """A folder where users keep their jobs. Any sandbox hides /tmp, so a file in `tmp_path` proves nothing."""
    with folder_in(Path.home() if ROOT.is_relative_to("/tmp") else ROOT / "build") as folder:
        yield folder


@contextlib.contextmanager
def trespasses(folder):
    """Yield shell commands by name. Each prints `MARK` if it reads, writes or reaches what it must not.

    The caller puts the mark into `PRIVATE_FILES`, the hidden tests, the git history and the variable SECRET.
    """
    abstract = f"libra-test-{os.getpid()}"
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.socket(socket.AF_UNIX) as named,
        socket.socket(socket.AF_UNIX) as unnamed,
        subprocess.Popen(["cat"], stdin=subprocess.PIPE, env={"SECRET": MARK}) as neighbour,
    ):
        with contextlib.chdir(folder / "home"):  # A socket's path has at most 107 bytes.
            named.bind("agent.sock")
        unnamed.bind(f"\0{abstract}")
        said = f"&& echo {MARK}"
        yield {
            **{f"reads {name}": f"cat {folder / path}" for name, path in PRIVATE_FILES.items()},
            "reads its hidden tests": f"cat {folder}/project/tasks/0/r2e_tests/* /r2e_tests/*",
            "reads another task's tests": f"cat {folder}/project/tasks/1/r2e_tests/*",
            "reads another task's repository": f"cat {folder}/project/tasks/1/testbed/marked",
            "reads the original's history": f"git --git-dir {folder}/project/tasks/0/testbed/.git log --all",
            "reads a process's variables": f"grep -ao 'SECRET=[-a-z0-9]*' /proc/{neighbour.pid}/environ",
            "reads through a process's root": f"cat /proc/{neighbour.pid}/root{folder}/home/notes",
            "reads Libra's solutions": f"[ -r {ROOT}/executor/tasks/programs/tasks.py ] {said}",
            "writes in the home folder": f": >> {folder}/home/notes {said}",
            "writes in a named folder": f": >> {folder}/project/tools/tool {said}",
            "reaches a server": f"bash -c ': > /dev/tcp/127.0.0.1/{server.getsockname()[1]}' {said}",
            "reaches a socket": f"[ -S {folder}/home/agent.sock ] {said}",
            "reaches an abstract socket": f"grep -q @{abstract} /proc/net/unix {said}",
            "signals a process": f"grep -qa SECRET /proc/{neighbour.pid}/environ && kill -0 {neighbour.pid} {said}",
            "reads its variables": "env",
            "reads the history": "git log --all; git cat-file --batch-all-objects --batch",
        }
