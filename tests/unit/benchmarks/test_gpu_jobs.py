"""The jobs for an unattended GPU still name options and keys that exist."""

import json
import os
import re
import subprocess
from pathlib import Path

import pytest

from benchmarks.gpu import __main__ as benchmark
from benchmarks.gpu.plan import FULL
from benchmarks.gpu.shapes import write_model
from benchmarks.gpu.whole_run import choices, chunks
from benchmarks.gpu.whole_run.comparison import simulated
from benchmarks.gpu.whole_run.e2e import write_experiment
from benchmarks.gpu.whole_run.policy import prediction
from executor.config import resolve_for_executor
from libra.config.document import apply_sets, load_document
from libra.cost.hardware import find_model
from libra.record.reader import Run

ROOT = Path(__file__).parents[3]
RECORDS = '#!/bin/sh\nprintf "%s\\0" "$@" > "$CALLS/$$"\ncase "$*" in *--eagle3*) exit 3;; esac\n'


def run_jobs(folder, *names, **variables):
    """Run the script with a Python that records its arguments, and fails in the job `draft`."""
    (folder / "calls").mkdir()
    for name, text in (("python", RECORDS), ("sleep", "#!/bin/sh\n"), ("nvidia-smi", "#!/bin/sh\n")):
        (folder / name).write_text(text)
        (folder / name).chmod(0o755)
    own = {"PY": "./python", "CALLS": str(folder / "calls"), "PATH": f"{folder}:{os.environ['PATH']}"}
    done = subprocess.run(
        ["bash", ROOT / "benchmarks/gpu/jobs.sh", "out", *names],
        cwd=folder,
        env=os.environ | own | {"MODEL": "HuggingFaceTB/SmolLM2-135M-Instruct"} | variables,
        capture_output=True,
        text=True,
        check=False,
    )
    return done, [each.read_text().split("\0")[:-1] for each in (folder / "calls").iterdir()]


def test_every_job_is_accepted_and_a_failed_one_does_not_stop_the_next(tmp_path, monkeypatch):
    done, calls = run_jobs(tmp_path)
    assert (done.returncode, done.stdout.splitlines()[-1], done.stderr) == (1, "failed: draft", "")
    assert "== fp8resume: status 0" in done.stdout
    write_model(tmp_path / "out/model-moe", find_model("Qwen3-tiny"), "bfloat16")
    model = write_model(tmp_path / "model", find_model("Qwen3-4B"), "bfloat16")
    phases = []
    monkeypatch.setattr(benchmark, "_run_phases", lambda args, names, *_: phases.extend(names))
    for call in calls:
        if call[:2] == ["-m", "benchmarks.gpu"]:
            benchmark.measure(args := benchmark.parser().parse_args(call[2:]))
            if args.phases != "e2e":
                continue
            job = FULL.agent_job if args.agent else FULL.job
            path, sets = write_experiment(tmp_path, job, "Qwen3-4B", "H200", str(model)), args.sets
        elif call[:3] == ["-m", "executor", "run"]:
            path, sets = ROOT / call[3], call[7::2]
        else:
            continue
        apply_sets(document := load_document(path), sets)
        assert resolve_for_executor(document).experiment.colocate
    assert set(phases) == {
        "admission",
        "multi",
        "e2e",
        "trl",
        "speculation",
        "fleet",
        "bare",
        "learn",
        "policy",
        "choices",
        "chunks",
    }


def test_an_unknown_job_is_refused_before_any_runs(tmp_path):
    done, calls = run_jobs(tmp_path, "e2e4", "e2e5")
    assert (done.returncode, calls, (tmp_path / "out").exists()) == (2, [], False)
    assert done.stderr.startswith("error: no job e2e5; choose among kernels ablation gradients")


def test_a_slower_host_gets_longer_limits(tmp_path):
    _, (call,) = run_jobs(tmp_path, "e2e06", LIMIT_FACTOR="3")
    assert benchmark.parser().parse_args(call[2:]).phase_limit == 600


@pytest.mark.parametrize("factor", ["0", "1.5"])
def test_a_factor_that_is_no_positive_whole_number_is_refused(tmp_path, factor):
    done, calls = run_jobs(tmp_path, "e2e06", LIMIT_FACTOR=factor)
    assert (done.returncode, calls) == (2, [])
    assert done.stderr == f"error: LIMIT_FACTOR={factor}: give a whole number of 1 or more\n"


def test_no_engine_that_sleeps_shares_the_gpu(tmp_path):
    """vLLM asserts that the GPU's free memory does not fall during a sleep, whoever allocates."""
    script = (ROOT / "benchmarks/gpu/jobs.sh").read_text()
    jobs = dict(re.findall(r"^job_(\w+)\(\)(.*?)(?=^job_|^refuse)", script, re.M | re.S))
    _, calls = run_jobs(tmp_path, *(name for name, body in jobs.items() if re.search(r" &( |$)", body, re.M)))
    parsed = [benchmark.parser().parse_args(call[2:]) for call in calls]
    assert {args.phases for args in parsed} == {"multi"}
    assert {name for args in parsed for name in args.checks} == {"dp2", "pp2", "fsdp2", "sync", "swap"}


def test_each_choice_of_the_agent_job_is_predicted_to_gain_more_than_the_error_that_is_allowed():
    arms = choices.prediction()
    assert [arm["age"] > 0.5 for arm in arms.values()] == [False, False, True, True]
    assert 1.3 < arms["start_ahead"]["ratio"] < arms["ahead_1"]["ratio"] / 1.15
    assert arms["ahead_2"]["slot_wait_s"] > arms["as_given"]["slot_wait_s"]


def test_the_stored_prediction_is_for_the_job_policy_and_agrees_with_the_measurement():
    stored = json.loads((ROOT / "benchmarks/data/h200/whole_run/policy_prediction.json").read_text())
    as_measured = "trainer={plan_memory: false, recompute: none, share_prompts: false}"
    now = prediction([as_measured])
    assert now["job"] == stored["job"]
    assert now["predicted"]["ratio"] == pytest.approx(stored["predicted"]["ratio"], rel=0.1)
    measured = json.loads((ROOT / "benchmarks/data/h200/whole_run/policy.json").read_text())
    assert measured["job"] == stored["job"]
    assert now["predicted"]["ratio"] == pytest.approx(measured["measured"]["ratio"], rel=0.15)
    assert stored["predicted"]["ratio"] * 0.85 > 1


def test_the_job_chunks_cuts_each_step_into_its_own_size(tmp_path):
    job, sizes = chunks._JOB, chunks._SIZES
    model = write_model(tmp_path / "model", find_model("Qwen3-4B"), "bfloat16")
    runs = simulated(chunks._arms(job, sizes, [], tmp_path, "Qwen3-4B", "H200", str(model)), tmp_path)
    turns = Run.open(runs["chunks"]).turns
    longest = turns.groupby(turns["trajectory_id"] // job.batch_size)["output_tokens"].max()
    assert longest.tolist()[: job.steps] == [job.output_tokens, job.output_tokens, 64, 512, 4096]
    slowdowns = chunks._figures(sizes, runs, job)["slowdowns"]
    assert slowdowns[64] > slowdowns[512] > 1
