"""verl's own command and trainer, with Libra added, on two real vLLM CPU engines."""

import contextlib
import dataclasses
import os
import subprocess
import sys
import time

import numpy as np
import pytest

import sim
from benchmarks.frameworks import verl_prediction
from executor.testing.tiny_model import make_tiny_model
from libra.record.reader import Run
from tests.support.verl_cpu import jobs

pytestmark = [pytest.mark.real, pytest.mark.soak, pytest.mark.timeout(1500)]
BATCH = jobs.NUM_PROMPTS * jobs.GROUP_SIZE
REBALANCE = f"{jobs.HERE / 'rebalance.py'}:Rebalance"
POLICIES = {"single_turns": ("verl", {}), "tool_loop": ("verl", {}), "chunks": (REBALANCE, {"chunk": 64})}


def with_libra(more=""):
    return f"+hydra.callbacks.libra={{_target_: executor.verl.Libra, out: record, hardware: CPU{more}}}"


@dataclasses.dataclass
class Finished:
    kind: str
    folder: os.PathLike
    log: str
    run: Run


@pytest.fixture(scope="module", params=POLICIES)
def job(request, model, tmp_path_factory):
    """Two jobs are only recorded, the first beside a busy process.

    The third runs the tool loop with the README's router, counters and validation.
    """
    folder, settings = tmp_path_factory.mktemp(request.param), [with_libra()]
    if request.param == "chunks":
        settings = [with_libra(f", policy: {REBALANCE}, config: {{chunk: 64}}")]
        settings += ["actor_rollout_ref.rollout.disable_log_stats=false"]
        settings += ["trainer.val_before_train=true", "data.val_max_samples=2"]
    if request.param != "single_turns":
        settings += jobs.TOOL_LOOP
    return finished(request.param, folder, model, settings, is_crowded=request.param == "single_turns")


def finished(kind, folder, model, settings, is_crowded):
    with contextlib.ExitStack() as stack:
        if is_crowded:
            stack.enter_context(jobs.started([sys.executable, "-c", "while True: pass"], folder, "busy.log"))
        process = stack.enter_context(jobs.started(jobs.command(folder, model, *settings), folder, "log"))
        assert process.wait() == 0, (folder / "log").read_text()[-5000:]
    record = folder / "record"
    return Finished(kind, record, (folder / "log").read_text(), Run.open(record / "attempts/001"))


def assert_trained_on_every_sample(log, num_steps):
    """verl logs a failed sample, and pads the batch."""
    steps = jobs.logged_steps(log).dropna(subset="response_length/mean")
    assert len(steps) >= num_steps
    assert "Error in _run_prompt" not in log
    assert "Upsampled batch" not in log
    gap = steps["training/rollout_probs_diff_max"].max()
    print(f"largest gap between sampled and trained probabilities: {gap:.1e}")
    assert gap < 1e-5
    return steps


def assert_equals_log(run, steps):
    rows, turns = run.trajectories.set_index("trajectory_id"), run.turns
    context = (turns["prompt_tokens"] + turns["output_tokens"]).groupby(turns["trajectory_id"]).max()
    rows["response"] = (context - rows["prompt_tokens"]).clip(upper=jobs.RESPONSE_TOKENS)  # as verl does
    by_step = rows[rows.index < len(steps) * BATCH].groupby(lambda number: number // BATCH)
    assert by_step["finished_s"].count().tolist() == [BATCH] * len(steps)
    assert by_step["version_last"].max().tolist() == list(range(len(steps)))
    logged = {"response": "response_length", "prompt_tokens": "prompt_length", "reward": "critic/score"}
    for column, name in logged.items():
        for figure in ("mean", "min", "max"):
            recorded = by_step[column].agg(figure).tolist()
            assert recorded == pytest.approx(steps[f"{name}/{figure}"].tolist(), rel=1e-6), (name, figure)


def test_five_steps_lose_no_sample_and_the_record_equals_the_log_and_replays(job):
    assert_equals_log(job.run, assert_trained_on_every_sample(job.log, 5))
    assert (len(job.run.trajectories), job.run.manifest["warnings"]) == (5 * BATCH, [])
    replayed = sim.replay(job.folder)
    assert (replayed.difference, replayed.num_events) == ("", len(job.run.events))
    turns = job.run.turns
    waits = turns.loc[turns["tool_status"] == "success", "tool_latency_s"]
    num_moved = (turns.groupby("trajectory_id")["replica_id"].nunique() > 1).sum()
    print(f"{len(turns)} requests, {len(waits)} tool calls, {num_moved} trajectories changed engines")
    assert (len(waits) > 0) == (job.kind != "single_turns")
    assert (num_moved > 0) == (job.run.events["type"] == "MetricsSampled").any() == (job.kind == "chunks")
    assert (waits > jobs.TOOL_S / 2).all()
    assert not [path for path in job.run.directory.iterdir() if b"Say " in path.read_bytes()]


def test_the_record_gives_a_sweep(job):
    result = sim.sweep({"workload": job.folder}, ["verl", (REBALANCE, {"chunk": 64})], seeds=2)
    assert (result.status, len(result.frame)) == ("done", 4)


def test_two_steps_calibrate_a_simulation_of_the_next_two(job):
    """The errors are wall times, so `benchmarks.frameworks.verl_prediction` judges them on an idle machine."""
    print("errors:", found := verl_prediction.errors(job.folder, 2, *POLICIES[job.kind]))
    assert np.isfinite(found).tolist() == [True] * 2


def test_the_record_gives_advice_whose_step_is_the_logged_one(job):
    advice = sim.advise(job.folder, max_staleness=0)
    logged_s = jobs.logged_steps(job.log)["timing_s/step"].dropna()
    print(f"advised step as given: {advice.options[0].step_s:.1f} s, logged: {logged_s.round(1).tolist()}")
    assert logged_s.min() / 2 < advice.options[0].step_s < 2 * logged_s.max()


def test_an_asynchronous_job_is_recorded_beside_a_busy_process(model, tmp_path):
    settings = [with_libra(), "trainer.v1.trainer_mode=colocate_async"]
    job = finished("asynchronous", tmp_path, model, settings, is_crowded=True)
    steps, rows = jobs.logged_steps(job.log).dropna(subset="response_length/mean"), job.run.trajectories
    assert (len(steps), "Error in _run_prompt" in job.log, job.run.manifest["warnings"]) == (5, False, [])
    ended = rows.dropna(subset="finished_s")
    num_resumed = (ended["version_first"] < ended["version_last"]).sum()
    print(f"{len(ended)} of {len(rows)} samples ended, and {num_resumed} were resumed")
    assert (len(rows), len(ended) >= 5 * BATCH) == (6 * BATCH, True)
    # The record cannot tell which step trained a sample, so only the whole job compares with the log.
    trained = BATCH * steps["response_length/mean"].sum()
    lengths = ended["output_tokens"].sort_values()
    assert lengths[: 5 * BATCH].sum() - 0.5 <= trained <= lengths[-5 * BATCH :].sum() + 0.5
    assert sim.replay(job.folder).difference == ""
    # verl's defaults are one warm-up batch, and a threshold of 8 versions, which includes the step that trains.
    simulated = sim.run({"workload": job.folder}).record.config
    assert (simulated["max_batches_ahead"], simulated["max_head_offpolicyness"]) == (1, 7)


def test_a_policy_that_hangs_loses_no_sample_and_a_killed_job_leaves_its_record(model, tmp_path):
    faulty = f"policy: {jobs.HERE / 'faulty.py'}:Faulty, config: {{fault: hangs, version: 1, chunk: 64}}"
    command = jobs.command(tmp_path, model, with_libra(f", {faulty}, timeout_s: 10"))
    with jobs.started(command, tmp_path, "log") as process:
        while len(jobs.logged_steps(log := (tmp_path / "log").read_text())) < 3:
            assert process.poll() is None, log[-5000:]
            time.sleep(0.5)
    steps = assert_trained_on_every_sample(log, 3)
    assert "libra: WARNING: routing fell back to verl's own" in log
    simulated = sim.run({"workload": tmp_path / "record"}).record
    assert len(simulated.train_steps) >= 1
    assert any("routing fell back" in note for note in simulated.manifest["notes"])
    run = Run.open(next(tmp_path.glob("record/attempts/.recovered/*/001")))
    assert "did not return within 10 s" in run.manifest["warnings"][0]
    assert_equals_log(run, steps[:1])
    assert sim.replay(tmp_path / "record").difference == ""


def test_a_wrong_setting_stops_verls_command_before_ray_starts(tmp_path):
    command = jobs.command(
        tmp_path, make_tiny_model(tmp_path / "model"), with_libra(", policy: libra.methods.laminar:Laminar")
    )
    env = os.environ | jobs.environment(tmp_path)
    done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True)
    *before, line = (done.stdout + done.stderr).splitlines()  # verl's imports warn of their own matters.
    assert not [each for each in before if "libra:" in each or "Traceback" in each or "ray init" in each]
    assert (done.returncode, (tmp_path / "record").exists()) == (2, False)
    assert "uses LoadWeights, which a verl job cannot serve; choose" in line
