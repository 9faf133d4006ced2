"""What jobs ask of a cluster, and what they hear from it, against shell scripts in place of Slurm's clients."""

import os
from pathlib import Path

import pytest

import executor
import sim
from executor.cli.jobs import queue_job
from executor.storage.run_folder import RunFolder
from libra.core.errors import UserError
from libra.system.slurm import script
from libra.system.slurm.config import SlurmConfig
from libra.system.slurm.jobs import PendingReasons
from libra.system.slurm.script import overriding_variables
from sim.sweeps.workers.slurm_array import for_one_core
from tests.system.tiny import write_experiment

_CLIENTS = {
    "sbatch": """[ "$1" = --test-only ] && exit 0
        cp "$2" script; echo "$2" > path; env > variables; touch queued; echo "77${CLUSTER:+;$CLUSTER}" """,
    "sinfo": """[ -z "$CLUSTER" ] || echo "CLUSTER: $CLUSTER"; echo cpu; ! is_asked || echo gpu""",
    "squeue": """! has_job || echo "77|0|PENDING|$(cat reason)|$(cat path)" """,
    "scontrol": """[[ "$*" = *config ]] && { echo MaxArraySize = 1001; exit; }
        has_job || { echo Invalid job id specified >&2; exit 1; }
        echo "JobId=77 JobState=PENDING Reason=$(tr ' ' _ < reason) Partition=${PARTITION:-cpu}" """,
    "scancel": "! has_job || rm queued",
}
_COMMON = """#!/bin/bash
words=" $* "
is_asked() { [ -z "$CLUSTER" ] || [[ $words = *" --clusters=$CLUSTER "* ]]; }
has_job() { [ -f queued ] && is_asked; }
"""


@pytest.fixture
def slurm(tmp_path, monkeypatch) -> Path:
    """The folder in which the clients keep job 77. It is pending for `reason`, on the cluster $CLUSTER."""
    (folder := tmp_path / "clients").mkdir()
    for name, text in _CLIENTS.items():
        (folder / name).write_text(f"{_COMMON}cd {folder}\n{text}\n")
        (folder / name).chmod(0o755)
    (folder / "reason").write_text("Priority")
    monkeypatch.setenv("PATH", f"{folder}:{os.environ['PATH']}")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    return folder


def queue_sweep(folder, site=None, **backend):
    experiment = write_experiment(folder, {"slurm": site or {}})
    backend = {"kind": "slurm", **backend}
    return sim.sweep(experiment, ["round_robin"], seeds=1, backend=backend, wait=False, out=folder / "sweep")


def queue_run(folder, **site):
    text = script.render(SlurmConfig(**site), "run", Path("log"), [], ["true"])
    opened = RunFolder.open(folder / "run", {}, {}, fresh=False)
    try:
        queue_job(opened, text, 2)
    finally:
        opened.close()
    return executor.reopen(folder / "run")


@pytest.mark.parametrize(
    "option",
    [
        *("--gres=gpu:h100:8", "--gres gpu", "--gres=gres:gpu:1", "--gres='gres/gpu:2,mps:50'", "--gres=shard:1"),
        *("--gpus=8", "-G8", "-G 8", "--gpus-per-node=8", "--gpus-per-n 8", "--gpus-per-t=1", "--gpus-per-socket=4"),
        *("--tres-per-task=gres/gpu:1", "--tres-per-t=gres/gpu=1", "--tres-bind=gres/gpu:closest"),
        *("--cpus-per-gpu=4", "--mem-per-g=80G", "--ntasks-per-gpu=1", "--gpu-b=closest", "--gres-f=enforce-binding"),
        *("--exclusive", "--exclus", "--exclusive=user", "--mem=0", "-N4", "--ntasks-per-node=8", "-G8 -c 64"),
    ],
)  # fmt: skip
def test_no_spelling_of_a_gpu_or_a_whole_node_reaches_an_element(option):
    kept = for_one_core(["--reservation night", option, "--mem=8G"])
    assert kept == ("--reservation night", "--mem=8G")


@pytest.mark.parametrize(
    ("given", "kept"),
    [
        ("--gres=scratch:10,gpu:8", ["--gres=scratch:10"]),
        ("--tres-per-task=cpu=1,gres/gpu=1", ["--tres-per-task=cpu=1"]),
        ("-HG8 --comment 'my gpu' -x node1", ["-H", "--comment='my gpu'", "-x node1"]),
        ("--comment=gpu --exclude=gpu01 -Cgpu -c2", ["--comment=gpu --exclude=gpu01 -Cgpu -c2"]),
    ],
)
def test_other_options_stay(given, kept):
    assert list(for_one_core([given])) == kept


def test_a_sweep_leaves_out_the_real_jobs_gpus(slurm, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("SBATCH_GPUS_PER_NODE", "8")
    queue_sweep(tmp_path, {"options": ["--gres=gpu:h100:8", "--exclusive", "--mem-per-gpu=80G"]})
    text, said = (slurm / "script").read_text(), capsys.readouterr().err
    assert [word for word in ("--gres", "--exclusive", "-gpu", "--mem=4G") if word in text] == ["--mem=4G"]
    assert "SBATCH_GPUS" not in (slurm / "variables").read_text()
    assert "not SBATCH_GPUS_PER_NODE" in said


@pytest.mark.parametrize("queue", [queue_sweep, queue_run])
def test_arguments_beat_variables_which_fill_in_the_rest(slurm, tmp_path, monkeypatch, capsys, queue):
    for name, value in {"PARTITION": "short", "TIMELIMIT": "5", "ACCOUNT": "rl"}.items():
        monkeypatch.setenv(f"SBATCH_{name}", value)
    queue(tmp_path, partition="cpu", time="12:00:00")
    passed = [line for line in (slurm / "variables").read_text().split() if line.startswith("SBATCH_")]
    assert passed == ["SBATCH_ACCOUNT=rl"]
    assert "not SBATCH_PARTITION, SBATCH_TIMELIMIT" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("variable", "option", "loses"),
    [
        ("SBATCH_ACCOUNT=a", "-Ab", True),
        ("SBATCH_RESERVATION=a", "--reserv b", True),
        ("SBATCH_MEM_PER_CPU=1G", "--mem=4G", True),
        ("SBATCH_NO_REQUEUE=1", "--requeue", True),
        ("SLURM_CLUSTERS=a", "-M b", True),
        ("SBATCH_WAIT=1", "--hold", True),
        ("SBATCH_GRES=scratch:1,gpu:1", "--hold", True),
        ("SBATCH_GRES=scratch:1", "--hold", False),
        ("SBATCH_TIMELIMIT=5", "--time-min=1", False),
    ],
)
def test_a_variable_loses_to_each_spelling_of_its_option(monkeypatch, variable, option, loses):
    name, value = variable.split("=")
    monkeypatch.setenv(name, value)
    assert (name in overriding_variables(f"#!/bin/bash\n#SBATCH {option}\n")) == loses


@pytest.mark.parametrize("queue", [queue_sweep, queue_run])
def test_wait_says_why_the_job_is_pending_and_ends_if_it_can_never_start(slurm, tmp_path, capsys, queue):
    job = queue(tmp_path)
    with pytest.raises(TimeoutError):
        job.wait(timeout_s=0.01)
    assert capsys.readouterr().err.count(": Priority\n") == 1
    (slurm / "reason").write_text("PartitionTimeLimit")
    with pytest.raises(
        UserError, match=r"job 77 can never start: its time limit.*`scancel 77`.* slurm\.time"
    ):
        job.wait(timeout_s=60)
    assert job.status == "queued"


@pytest.mark.parametrize("queue", [queue_sweep, queue_run])
def test_a_new_job_that_can_never_start_is_cancelled_and_can_be_submitted_again(slurm, tmp_path, queue):
    (slurm / "reason").write_text("PartitionConfig")
    with pytest.raises(UserError, match=r"can never start.* it is cancelled"):
        queue(tmp_path, time="12:00:00")
    assert not (slurm / "queued").exists()
    (slurm / "reason").write_text("Priority")
    assert queue(tmp_path, time="01:00:00").status == "queued"


@pytest.mark.parametrize(
    ("reason", "partition", "may_start"),
    [
        ("QOSMaxWallDurationPerJobLimit", "cpu", False),
        ("AssocMaxGRESPerNode", "cpu", False),
        ("QOSMinGRES", "cpu", False),
        ("DependencyNeverSatisfied", "cpu", False),
        ("Job's QOS not permitted to use this partition (cpu allows a not b)", "cpu", False),
        ("QOSMaxGRESPerUser", "cpu", True),
        ("PartitionNodeLimit", "cpu", True),
        ("PartitionTimeLimit", "short,long", True),
    ],
)
def test_only_a_hopeless_reason_ends_the_wait(slurm, monkeypatch, reason, partition, may_start):
    (slurm / "queued").touch()
    monkeypatch.setenv("PARTITION", partition)
    said = []
    try:
        PendingReasons(said.append).report("77", reason, "")
    except UserError as error:
        said.append(str(error))
    assert [("never" not in line, reason in line) for line in said] == [(may_start, True)]


@pytest.mark.parametrize("queue", [queue_sweep, queue_run])
def test_a_job_on_another_cluster_is_found_and_cancelled_there(slurm, tmp_path, monkeypatch, queue):
    monkeypatch.setenv("CLUSTER", "other")
    job = queue(tmp_path, partition="gpu", options=["-M other"])
    assert job.status == "queued"
    job.cancel()
    assert not (slurm / "queued").exists()


@pytest.mark.parametrize("num_notices", [1, 200])
def test_a_refusal_gives_the_sites_reason_and_slurms_after_any_banner(slurm, num_notices):
    notices = [f"sbatch: *** Reminder {number}: maintenance on Tuesday ***" for number in range(num_notices)]
    frame = "sbatch: error: " + "=" * 40
    reasons = ["GPU jobs need an account that ends in _gpu", "allocation failure: Invalid account"]
    (slurm / "said").write_text(
        "\n".join([*notices, "", frame, f"sbatch: error: {reasons[0]}", frame, reasons[1]])
    )
    (slurm / "sbatch").write_text(f"#!/bin/sh\ncat {slurm}/said >&2; exit 1\n")
    with pytest.raises(UserError) as raised:
        script.check(SlurmConfig(), "")
    assert f"maintenance on Tuesday; {'; '.join(reasons)}" in str(raised.value)
    assert len(str(raised.value)) < 600
