"""Builds an image in R2E-Gym's layout around a real fix, without a container registry. It needs root.

The repository is the package inflection 0.3.1. Its release 0.4.0 mended the plural of "passerby", and `titleize` for
letters beyond ASCII. That release's tests are the hidden ones, and plain pytest gives their expected outcomes.
As in R2E-Gym's images, the fix is in the git history, and `.venv` links to an old Python below /root.
"""

import json
import re
import shutil
import subprocess
import sys

from tests.support.apptainer import write_archive

TAG = "example/inflection:0.3.1"
_PYTHON = "/root/.local/share/uv/python/cpython-3.8"
_PATH = "/testbed/.venv/bin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_HISTORY = f"""
git init -q . && git add -A && git commit -qm old && git tag 0.3.1
mv /tmp/fixed.py inflection.py && git commit -qam fix && git checkout -q HEAD~1
{_PYTHON}/bin/python -m venv --without-pip --system-site-packages .venv
echo /testbed > .venv/lib/python3.8/site-packages/testbed.pth
echo '*' > .venv/.gitignore
echo '.venv/bin/python -W ignore -m pytest -rA r2e_tests' > run_tests.sh
"""
_MEASURE = (
    "cp -a /testbed /tmp/t; cd /tmp/t; cp -r /r2e_tests .; git checkout -q -; sh run_tests.sh; rm -rf /tmp/t"
)


def _run(*argv, **options):
    return subprocess.run(
        list(map(str, argv)), check=True, stdout=subprocess.PIPE, text=True, **options
    ).stdout


def _inside(root, script):
    who = {f"GIT_{role}_{part}": "a@b" for role in ("AUTHOR", "COMMITTER") for part in ("NAME", "EMAIL")}
    return _run(
        shutil.which("chroot"), root, "/bin/sh", "-ec", f"cd /testbed; {script}", env={"PATH": _PATH} | who
    )


def build(folder, archive):
    """Write the image's archive, and return its row of data."""
    root = folder / "root"
    left_out = [f"--dpkgopt=path-exclude=/usr/share/{name}/*" for name in ("doc", "locale", "man")]
    _run(
        "mmdebstrap",
        "-q",
        "--variant=essential",
        "--skip=chroot/mount",
        "--include=git",
        *left_out,
        "bookworm",
        root,
    )
    _run(
        "micromamba",
        "create",
        "-q",
        "-y",
        "-p",
        folder / "python",
        "-c",
        "conda-forge",
        "python=3.8",
        "pytest",
    )
    shutil.copytree(folder / "python", root / _PYTHON[1:], symlinks=True)
    for version in ("0.3.1", "0.4.0"):
        download = (sys.executable, "-m", "pip", "download", "-q", "--no-deps", "--no-binary", "inflection")
        _run(*download, "-d", folder, f"inflection=={version}")
        _run("tar", "-xf", f"inflection-{version}.tar.gz", "--no-same-owner", cwd=folder)
    fixed = folder / "inflection-0.4.0"
    shutil.copytree(folder / "inflection-0.3.1", root / "testbed")
    shutil.copy(fixed / "inflection.py", root / "tmp/fixed.py")
    (root / "r2e_tests").mkdir()
    (root / "r2e_tests/__init__.py").touch()
    shutil.copy(fixed / "test_inflection.py", root / "r2e_tests/test_1.py")
    _inside(root, _HISTORY)
    lines = re.findall(r"^(PASSED|FAILED) \S+?::(.*)$", _inside(root, _MEASURE), re.MULTILINE)
    write_archive(root, archive, TAG, (f"PATH={_PATH}", "VIRTUAL_ENV=/testbed/.venv"))
    change = {
        "header": {"file": {"path": "inflection.py"}},
        "new_file_content": (fixed / "inflection.py").read_text(),
    }
    return {
        "docker_image": TAG,
        "problem_statement": "[ISSUE]pluralize('passerby') is wrong, and titleize skips accented letters.[/ISSUE]",
        "expected_output_json": json.dumps({name: word for word, name in lines}),
        "parsed_commit_content": json.dumps({"file_diffs": [change]}),
    }
