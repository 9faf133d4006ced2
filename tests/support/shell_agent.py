"""An outside agent for the task of `failures`: it runs the model's one command in a folder, and then the tests."""

import errno
import os
import signal
import subprocess
import tempfile
from pathlib import Path

from tests.support.outside_agents import Client, user


def run(row, base_url, api_key):
    client, folder = Client(base_url, api_key), Path(tempfile.mkdtemp(dir=row["folder"]))
    (folder / "value").write_text("1\n")
    (folder / "setup.sh").touch()

    def shell(command):
        options = {"cwd": folder, "timeout": row.get("command_s"), "capture_output": True, "text": True}
        return subprocess.run(["sh", "-c", command], check=False, **options).stdout

    opening = user("value must be 2")
    answer = client.say(opening)
    if "posts" in row:
        client.request({"reward": row["posts"]}, "/reward")
    if command := answer["content"].removeprefix("<shell>").removesuffix("</shell>"):
        _suffer(row.get("fault"))
        client.say(opening, answer, user(shell(command) or "done"))
    if row.get("fault") == "lacks its data":
        (folder / "reference").read_text()
    return float("PASSED" in shell(row["tests"]))


def _suffer(fault):
    """These strike only when the model has acted, which makes them look like its doing."""
    if fault == "is killed":
        os.kill(os.getpid(), signal.SIGKILL)
    elif fault == "loses a connection":
        raise ConnectionResetError
    elif fault == "finds the disk full":
        raise OSError(errno.ENOSPC, "No space left on device")
    elif fault == "lacks a program":
        subprocess.run(["no-such-runtime"], check=False)
