"""The mistakes of an agent and the faults of a machine, and one small task for every backend that they can hit.

The file `value` must become 2. The hidden tests first read the repository's `setup.sh`, which an agent can break.
"""

import itertools
import json

from tests.support import apptainer, scripted

WRONG = "echo 3 > value"
MISTAKES = {
    "hangs": "sleep 1000",
    "floods its output": "yes | head -c 5000000",
    "deletes its folder": 'rm -rf "$PWD"',
    "locks its folder": "chmod -R 644 .",
    "breaks the tests": "echo exit > setup.sh",
    "makes the tests hang": "echo 'sleep 1000' > setup.sh",
}
IN_REAL_CONTAINERS = {"ends its container": "kill 1", "removes its shell": "rm /bin/sh"}
"""These would hit the machine itself anywhere else."""

RUNTIME_FAULTS = {
    "the runtime stops": "echo 'FATAL: no space left on device' >&2; exit 255",
    "a command cannot be entered once": (
        '[ "$1" = exec ] && [ ! -e "$seen" ] && : >"$seen" && echo "FATAL: try again" >&2 && exit 255'
    ),
    "the tests are killed once": (
        'case "$*" in *"tar -xz"*) [ ! -e "$seen" ] && : >"$seen" && echo "[libra:started]" && exit 137 ;; esac'
    ),
    "the tests cannot start": 'case "$*" in *"tar -xz"*) echo "[libra:started]"; exit 127 ;; esac',
    "the tests hang": 'case "$*" in *"tar -xz"*) echo "[libra:started]"; exec sleep 1000 ;; esac',
}
"""Shell code that runs ahead of each call of a container runtime, from the moment of the fault."""
AGENT_FAULTS = ("is killed", "loses a connection", "finds the disk full", "lacks a program", "lacks its data")
"""What `shell_agent` suffers if its row says so."""

TESTS = """. ./setup.sh
echo '=== short test summary info ==='
if [ "$(cat value)" = 2 ]; then word=PASSED; else word=FAILED; fi
echo "$word r2e_tests/test_1.py::test_value"
"""
TIME_LIMIT_S = 10
LIMITS = {
    "tests_time_limit_s": TIME_LIMIT_S,
    "sandbox": {"time_limit_s": TIME_LIMIT_S, "flood_limit_bytes": 1 << 20, "output_limit_bytes": 200},
}


def write_files(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def local_task(folder):
    """Return the `r2e_gym` environment on the backend `local`."""
    write_files(folder, {"repo/value": "1\n", "repo/setup.sh": "", "hidden/test_1.sh": TESTS})
    row = apptainer.row_of("", repo_path="repo", tests_path="hidden", hidden_test_command="sh test_1.sh")
    del row["docker_image"]
    return {"kind": "r2e_gym", "data_path": str(apptainer.write_rows(folder, row)), "chat": False, **LIMITS}


def container_task(folder, backend):
    """Return the same in containers. folder: that of the fixture `site` for Apptainer, or `docker`."""
    if backend == "apptainer":
        image = name = apptainer.write_image(folder / "image", lambda repo: (repo / "setup.sh").touch())
    else:
        image, name = folder / "images/value", "value"
        files = {"value": "1\n", "setup.sh": "", "run_tests.sh": "sh r2e_tests/test_1.sh\n"}
        write_files(image / "testbed", files)
    write_files(image, {"r2e_tests/test_1.sh": TESTS})
    data = str(apptainer.write_rows(folder, apptainer.row_of(name)))
    return {"kind": "r2e_gym", "data_path": data, "backend": backend, "chat": False, **LIMITS}


def agent_task(folder, **row):
    """Return the same for an outside agent."""
    (folder / "work").mkdir(exist_ok=True)
    (folder / "rows.jsonl").write_text(json.dumps({"folder": str(folder / "work"), "tests": TESTS, **row}))
    function = "tests.support.shell_agent:run"
    return {"kind": "agent", "data_path": "rows.jsonl", "function": function, "timeout_s": TIME_LIMIT_S}


def train_on(folder, task, commands, *sets):
    """Train on one group, in which each episode runs one of the commands. Return the run and each one's sample."""
    waiting = itertools.cycle(commands)  # A group whose failure comes last is sampled again.

    def script(prompt, turn):
        return "<submit></submit>" if turn else f"<shell>{next(waiting)}</shell>"

    sizes = [f"{key}={len(commands)}" for key in ("batch_size", "n_samples", "max_concurrent_rollouts")]
    run = scripted.train(folder, task, script, *sizes, *sets)
    assert run.outcome.error is None
    samples = {}
    for sample in run.trainer.batches[1].samples:
        text = bytes(int(each) for each in sample.tokens[sample.loss_mask] if each < 256).decode()
        samples[text.removeprefix("<shell>").partition("</shell>")[0]] = sample
    return run, samples
