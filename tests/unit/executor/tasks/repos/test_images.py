"""The folder of images, and the command that fills it with real Apptainer from local archives."""

import json
import shutil
import signal
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path

import pytest
import yaml

from executor.cli.main import main
from executor.tasks.builtin.r2e_gym import R2EGym
from executor.tasks.repos.images.folder import FIXES_FILE, ImageFolder
from executor.tasks.repos.images.names import entry_name
from executor.tasks.repos.tasks import RepairTask
from libra.config.tasks.coding import R2EGymConfig
from libra.core.errors import UserError
from libra.system.locks import take_lock
from tests.support.apptainer import (
    REPAIR,
    checked,
    row_of,
    run_commands,
    write_archive,
    write_image,
    write_rows,
)

ROOT = Path(__file__).parents[5]
PATCH = "--- a/value\n+++ b/value\n@@ -1 +1 @@\n-1\n+2\n"


def commit(text):
    """As R2E-Gym's `parsed_commit_content`."""
    changed = {"header": {"file": {"path": "value"}}, "old_file_content": "1\n", "new_file_content": text}
    added = {
        "header": {"file": {"path": "doc/new"}, "misc_line": "new file mode 100644"},
        "new_file_content": "",
    }
    return json.dumps({"file_diffs": [changed, added]})


def write_job(folder, *rows, **settings):
    task = {"kind": "r2e_gym", "backend": "apptainer", "data_path": "tasks.jsonl", "images_path": "images"}
    job = {"base_config": str(ROOT / "experiments/base/real_cpu.yaml")}
    job["workload"] = {"kind": "environment", "environment": task | settings}
    write_rows(folder, *rows)
    (folder / "job.yaml").write_text(yaml.safe_dump(job))
    return ["images", str(folder / "job.yaml"), "--unpacked", "--archives", str(folder / "archives")]


def archive(site, *tags):
    image = write_image(site / "source")
    for number, tag in enumerate(tags):
        write_archive(image, site / f"archives/{number}.tar", tag)


def environment(folder, **settings):
    config = {"backend": "apptainer", "images_path": str(folder / "images")} | settings
    return R2EGym(R2EGymConfig(str(folder / "tasks.jsonl"), **config))


def test_the_folder_is_filled_once_and_its_unsolvable_rows_can_be_left_out(site, capsys):
    archive(site, "docker.io/org/shop:1")
    command = write_job(
        site,
        row_of("org/shop:1", parsed_commit_content=commit("2\n")),
        row_of("org/shop:1", problem_statement="second", parsed_commit_content=commit("3\n")),
        row_of("org/shop:1", problem_statement="third", patch=PATCH),
        row_of("org/shop:1", problem_statement="fourth"),
    )
    assert main(command) == 0
    printed, progress = capsys.readouterr()
    assert (
        f"unsolvable: {site}/tasks.jsonl:2 (org/shop:1): test_value is FAILED instead of PASSED\n" in printed
    )
    assert "4 rows: 2 earn 1 with their true fix, 1 do not, and 1 were not tried" in printed
    assert "[1/1] org/shop:1: built, but its true fix does not earn 1; 0.0" in progress
    assert sorted(path.name for path in (site / "images").iterdir()) == [".lock", "org+shop=1", FIXES_FILE]
    stored = (site / "images" / FIXES_FILE).read_text()
    assert main(command) == 0
    assert capsys.readouterr().out == printed
    assert (site / "images" / FIXES_FILE).read_text() == stored

    assert "the true fixes of 1 tasks do not earn 1" in checked(environment(site, skip_unsolvable=False))[2]
    solvable = environment(site)
    assert [task.text for task in solvable.tasks] == ["value must be 2", "third", "fourth"]
    assert run_commands(solvable, REPAIR)[0] == 1  # The tests' Apptainer refuses any registry.

    shutil.rmtree(site / "images/org+shop=1/bin")
    with pytest.raises(UserError, match=r"images_path: .*org\+shop=1.*; if the image is damaged, delete it"):
        checked(environment(site))


# What Apptainer 1.4.5 prints for a SIF file if the user cannot open /dev/fuse, shortened.
NO_FUSE = """case "$1 $2 $*" in "instance start "*.sif*)
    echo "ERROR:   container cleanup failed: no instance found with name libra-1" >&2
    echo "FATAL:   container creation failed: fuse: failed to open /dev/fuse: Permission denied" >&2
    exit 255 ;;
esac
previous=
"""


def test_sif_files_that_cannot_be_mounted_are_unpacked_without_their_source(site, capsys):
    archive(site, "shop:1")
    unpacking = write_job(site, row_of("shop:1", patch=PATCH))
    wrapper = site / "bin/apptainer"
    wrapper.write_text(wrapper.read_text().replace("previous=\n", NO_FUSE, 1))
    assert main([word for word in unpacking if word != "--unpacked"]) == 1
    printed = capsys.readouterr().out
    assert "shop=1.sif: FATAL: container creation failed: fuse: failed to open /dev/fuse" in printed
    assert "add --unpacked" in printed
    with pytest.raises(UserError, match=r"/dev/fuse.*images JOB --unpacked`"):
        checked(environment(site))

    assert main(unpacking[:3]) == 0  # Without --archives, and the tests' Apptainer refuses any registry.
    printed, progress = capsys.readouterr()
    assert "shop:1: unpacked from its SIF file" in progress
    assert "1 earn 1 with their true fix" in printed
    assert (site / "images/shop=1.sif").is_file()
    assert run_commands(environment(site), REPAIR)[0] == 1


def test_an_image_that_cannot_be_built_is_named_and_leaves_nothing(site, capsys):
    archive(site, "broken:1", "cut:1")
    content = (site / "archives/0.tar").read_bytes()
    (site / "archives/0.tar").write_bytes(
        content[:2048] + bytes(4096) + content[6144:].replace(b"amd64", b"amd6\0")
    )
    (site / "archives/1.tar").write_bytes(content[:100_000])
    assert main(write_job(site, row_of("broken:1"), row_of("cut:1"))) == 1
    printed, progress = capsys.readouterr()
    assert "failed: broken:1: FATAL: " in printed
    assert f"failed: cut:1: no archive in {site}/archives has this tag" in printed
    assert "1.tar is not a whole archive" in progress
    assert [path.name for path in (site / "images").iterdir()] == [".lock"]
    with pytest.raises(
        UserError, match=r"tasks.jsonl:1: its image broken:1 is not in \S+, which `python -m exec"
    ):
        environment(site)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_an_interrupted_command_leaves_no_half_image_and_continues(site, number):
    archive(site, "shop:1")
    command = write_job(site, row_of("shop:1", patch=PATCH))
    whole = (site / "bin/apptainer").read_text()
    stall = f'[ "$1" != build ] || {{ mkdir "$7"; touch {site}/begun; sleep 5; exit 1; }}\nprevious=\n'
    (site / "bin/apptainer").write_text(whole.replace("previous=\n", stall, 1))
    with subprocess.Popen([sys.executable, "-m", "executor", *command], cwd=ROOT) as process:
        while not (site / "begun").exists():
            assert process.poll() is None
            time.sleep(0.02)
        process.send_signal(number)
    assert process.returncode == (130 if number == signal.SIGTERM else -number)
    assert ImageFolder(site / "images").find("shop:1") is None
    (site / "bin/next").write_text(whole)
    (site / "bin/next").chmod(0o755)
    (site / "bin/next").replace(site / "bin/apptainer")
    assert main(command) == 0
    assert sorted(path.name for path in (site / "images").iterdir()) == [".lock", "shop=1", FIXES_FILE]


def test_bad_input_gets_one_line(site, capsys):
    def refusal(*options, row=None, **settings):
        command = write_job(site, row or row_of("shop:1"), **settings)
        assert main([*command, *options]) == 2
        (line,) = (
            line for line in capsys.readouterr().err.splitlines() if not line.startswith(("note", "warning"))
        )
        return line

    assert "--jobs: must be at least 1" in refusal("--jobs", "0")
    assert "images_path: is missing" in refusal(images_path="")
    assert "holds no .tar file" in refusal()
    assert "is not a commit as R2E-Gym stores it" in refusal(
        row=row_of("shop:1", parsed_commit_content="[1]")
    )
    (site / "archives").mkdir()
    (site / "archives/empty.tar").touch()
    (site / "images").mkdir()
    lock = take_lock(site / "images/.lock")
    assert main(write_job(site, row_of("shop:1"))) == 2
    assert "another command is filling it" in capsys.readouterr().err
    lock.let_go()


def test_different_images_get_different_names_that_apptainer_can_mount():
    images = ["a/b_c:1", "a_b/c:1", "a+b_c=1", "a/b_c@sha256:00", "host:5000/a", "docker-archive:/a,b.tar"]
    names = [entry_name(image) for image in images]
    assert names[0] == entry_name("docker://a/b_c:1") == "a+b_c=1"
    assert len(set(names)) == len(images)
    assert not set("".join(names)) & set("/:,")


TASK = RepairTask("value must be 2", {"test_value": "PASSED"}, "org/shop:1", hidden_test_command="sh run.sh")


def test_stored_true_fixes_open_also_after_a_cut_line(tmp_path):
    stored = (ROOT / "tests/fixtures/images-1" / FIXES_FILE).read_bytes()
    (tmp_path / FIXES_FILE).write_bytes(stored + stored[:30])
    second, corrected = replace(TASK, issue="second"), replace(TASK, expected={"test_other": "PASSED"})
    folder = ImageFolder(tmp_path)
    problems = ["", "test_value is FAILED instead of PASSED", None]
    assert [folder.problem_of(task) for task in (TASK, second, corrected)] == problems
    folder.record(second, "tasks.jsonl:2", "")
    assert ImageFolder(tmp_path).problem_of(second) == ""
    (tmp_path / FIXES_FILE).write_text('{"schema_version": 2}\n')
    with pytest.raises(UserError, match="upgrade Libra"):
        ImageFolder(tmp_path).problem_of(TASK)
