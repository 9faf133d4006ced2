"""Real Apptainer without root, and tiny images in R2E-Gym's layout that are made of this machine's own programs.

Nothing is downloaded, and the `apptainer` that tests get refuses every registry's image.
"""

import asyncio
import contextlib
import hashlib
import io
import json
import os
import re
import shutil
import subprocess
import tarfile
import tempfile
from pathlib import Path

import pytest

from executor.tasks.builtin.r2e_gym import R2EGym
from executor.tasks.tools.workspace import remove_tree
from libra.config.tasks.coding import R2EGymConfig
from tests.support.agents import call, play

PREFIXES = (Path("/opt/libra-tests/apptainer"), Path(__file__).parents[2] / "build/apptainer")
PROGRAMS = (
    "sh bash tar gzip base64 rm cp ls cat mkdir mktemp readlink sleep true env find grep git chmod yes head"
)
REPAIR = "echo 2 > value"
_TESTS = """
echo '=== short test summary info ==='
if [ "$(cat value)" = 2 ]; then word=PASSED; else word=FAILED; fi
echo "$word r2e_tests/test_1.py::test_value"
"""
# Under root, Apptainer runs as `nobody`, who needs the folders that Libra has just made for it.
_WRAPPER = """#!/bin/sh
previous=
for word; do
    case $word in docker://*) echo "FATAL: no registry for $word" >&2; exit 255 ;; esac
    case $previous in --overlay | --tmpdir)
        if [ {is_root} ]; then
            own=${{word%/overlay}}; chown -hR 65534:65534 "$own"; chmod o+x "$own/.." "$own/../.." 2>/dev/null
        fi ;;
    esac
    previous=$word
done
if [ "$1 $2" = "instance start" ] && [ -e {folder}/site_flags ]; then
    shift 2; set -- instance start $(cat {folder}/site_flags) "$@"
fi
export PATH="$PATH:{program.parent}"
exec {as_user} {program} "$@"
"""


def find_program():
    """Return the path of Apptainer, or skip the test."""
    found = shutil.which("apptainer", path=":".join([*(f"{each}/bin" for each in PREFIXES), os.defpath]))
    if found := found or shutil.which("apptainer"):
        return Path(found)
    is_required = os.environ.get("REQUIRE_SYSTEM_PACKAGES") and shutil.which("micromamba")
    return (pytest.fail if is_required else pytest.skip)("no Apptainer; run `make install-system`")


def install_in(folder):
    """Write `bin/apptainer` into a folder that everybody can reach, and return the variables that it needs.

    Like a site's wrapper, it adds the flags in the file `site_flags` to every start.
    """
    is_root = os.getuid() == 0
    as_user = "setpriv --clear-groups --reuid 65534 --regid 65534" if is_root else ""
    script = _WRAPPER.format(folder=folder, program=find_program(), is_root="1" * is_root, as_user=as_user)
    for name in ("bin", "home", "tmp"):
        (folder / name).mkdir(exist_ok=True)
        (folder / name).chmod(0o777)
    write_program(folder / "bin/apptainer", script)
    return {"PATH": f"{folder}/bin:{os.environ['PATH']}", "APPTAINER_CONFIGDIR": f"{folder}/home/.apptainer"}


@contextlib.contextmanager
def open_folder():
    """A temporary folder that `nobody` can reach, unlike pytest's."""
    folder = Path(tempfile.mkdtemp(prefix="site-"))
    folder.chmod(0o755)
    try:
        yield folder
    finally:
        remove_tree(folder)


@pytest.fixture
def site(monkeypatch):
    """A folder with Apptainer, whose `home` is the user's and whose `tmp` is TMPDIR."""
    with open_folder() as folder:
        for name, value in (install_in(folder) | {"TMPDIR": f"{folder}/tmp"}).items():
            monkeypatch.setenv(name, value)
        monkeypatch.setattr(tempfile, "tempdir", f"{folder}/tmp")
        yield folder


def write_program(path, text):
    path.parent.mkdir(exist_ok=True)
    path.write_text(text)
    path.chmod(0o755)


def git(folder, *words):
    settings = ("user.name=a", "user.email=a@b", "protocol.file.allow=always", "safe.directory=*")
    options = [word for setting in settings for word in ("-c", setting)]
    subprocess.run(["git", *options, *words], cwd=folder, check=True, capture_output=True)


def write_image(root, change=lambda repository: None):
    """Write an unpacked image whose `value` must become 2. Its history has that fix, after the tag v1."""
    for name in ("bin", "etc", "tmp", "var/tmp", "proc", "sys", "dev", "root", "testbed", "r2e_tests"):
        (root / name).mkdir(parents=True)
    write_program(root / ".singularity.d/startscript", "#!/bin/sh\n")
    (root / "etc/passwd").write_text("root:x:0:0::/root:/bin/sh\n")
    (root / "etc/group").write_text("root:x:0:\n")
    programs = {name: shutil.which(name, path=os.defpath) for name in PROGRAMS.split()}
    for name, path in programs.items():
        shutil.copy(path, root / "bin" / name)
    linked = subprocess.run(["ldd", *programs.values()], capture_output=True, text=True, check=False).stdout
    for library in set(re.findall(r"(/\S+) \(0x", linked)):
        (root / library[1:]).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(library, root / library[1:])
    repository = root / "testbed"
    (repository / "value").write_text("1\n")
    git(repository, "init")
    change(repository)
    for words in ("add .", "commit -m old", "tag v1"):
        git(repository, *words.split())
    (repository / "value").write_text("2\n")
    for words in ("commit -am THE_FIX", "checkout v1"):
        git(repository, *words.split())
    (root / "r2e_tests/test_1.sh").write_text(_TESTS)
    (repository / "run_tests.sh").write_text("sh r2e_tests/test_1.sh\n")
    give_to_user(root)
    return root


def give_to_user(path):
    if os.getuid() == 0:
        subprocess.run(["chown", "-hR", "65534:65534", path], check=True)


def write_archive(root, target, tag, variables=("PATH=/bin",)):
    """Write a folder as one layer, in the format of `docker save`."""
    target.parent.mkdir(exist_ok=True)
    layer = target.with_name(f"{target.name}.layer")
    subprocess.run(
        ["tar", "-cf", layer, "--owner=0", "--group=0", "--exclude=./dev/*", "-C", root, "."], check=True
    )
    with layer.open("rb") as file:
        digest = hashlib.file_digest(file, "sha256").hexdigest()
    config = {
        "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[os.uname().machine],
        "os": "linux",
        "config": {"Env": list(variables), "WorkingDir": "/testbed", "Cmd": ["/bin/sh"]},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
    }
    manifest = [{"Config": "config.json", "RepoTags": [tag], "Layers": ["layer.tar"]}]
    with tarfile.open(target, "w") as archive:
        archive.add(layer, "layer.tar")
        for name, value in (("config.json", config), ("manifest.json", manifest)):
            about, content = tarfile.TarInfo(name), json.dumps(value).encode()
            about.size = len(content)
            archive.addfile(about, io.BytesIO(content))
    layer.unlink()


def row_of(image, **columns):
    expected = json.dumps({"test_value": "PASSED"})
    row = {"problem_statement": "value must be 2", "expected_output_json": expected}
    return row | {"docker_image": str(image)} | columns


def write_rows(folder, *rows):
    (folder / "tasks.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    return folder / "tasks.jsonl"


def environment_of(folder, *images, **settings):
    data = write_rows(folder, *map(row_of, images))
    return R2EGym(R2EGymConfig(str(data), **({"backend": "apptainer", "max_turns": 99} | settings)))


def closing(environment, work):
    """Return what a coroutine returns, and close the environment."""

    async def run():
        try:
            return await work
        finally:
            await environment.close()

    return asyncio.run(run())


def checked(environment):
    return closing(environment, environment.preflight())


def run_commands(environment, *commands):
    """Return the reward of an episode that runs the commands, and their outputs."""
    turns = [*(call("shell", command=command) for command in commands), "done"]
    reward, results = closing(environment, play(environment, environment.tasks[0], turns))
    return reward, [result.payload for result in results]
