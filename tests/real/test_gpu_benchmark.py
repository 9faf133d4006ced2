"""`python -m benchmarks.gpu` on a real engine and a real trainer of a tiny model on the CPU."""

import csv
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.gpu import train_step
from benchmarks.gpu.__main__ import measure, parser
from libra.core.errors import UserError

pytest.importorskip("vllm")

ROOT = Path(__file__).resolve().parents[2]
TRACE = """trajectory_id,turn,prompt_tokens,output_tokens,tool_latency_s
a,0,70,9,0.01
a,1,90,5,0
b,0,40,3,0
c,0,64,12,0
"""

pytestmark = [pytest.mark.real, pytest.mark.timeout(600)]


def rows(path):
    return list(csv.DictReader(path.read_text().splitlines()))


def run(*arguments):
    env = os.environ | {"PYTHONPATH": str(ROOT)}
    return subprocess.run(
        [sys.executable, "-m", *arguments], cwd=ROOT, env=env, capture_output=True, text=True
    )


def test_what_the_engine_computed_is_what_was_asked_for(tmp_path, monkeypatch):
    monkeypatch.setenv("VLLM_ENABLE_V1_MULTIPROCESSING", "0")  # the worker is in the engine core, as on a GPU
    trace = tmp_path / "tiny.csv"
    trace.write_text(TRACE)
    out = tmp_path / "out"
    done = run(
        "benchmarks.gpu",
        *("--out", str(out), "--phases", "decode,trace", "--trace", str(trace), "--concurrency", "2"),
    )
    assert done.returncode == 0, done.stdout[-4000:] + done.stderr[-4000:]

    facts = json.loads((out / "facts.json").read_text())
    assert facts["scheduler"] == "benchmarks.gpu.scheduler.LoggedScheduler"
    assert facts["kv_tokens"] == 2**28 // 1024  # 2 layers x K, V x 2 heads x 32 x 4 bytes a token
    assert facts["workers"][0]["attention_backends"] == ["CPU_ATTN"]
    assert facts["trace_mismatches"] == {"tiny_c2": 0}

    turns = {(row["trajectory_id"], row["turn"]): row for row in rows(out / "trace_tiny_c2.csv")}
    assert {key: (row["prompt_tokens"], row["output_tokens"]) for key, row in turns.items()} == {
        ("a", "0"): ("70", "9"),
        ("a", "1"): ("90", "5"),
        ("b", "0"): ("40", "3"),
        ("c", "0"): ("64", "12"),
    }
    # Blocks of 32: of the 78 tokens that the first turn left in the cache two whole ones, and nobody else's.
    assert {key: row["cached_tokens"] for key, row in turns.items() if row["cached_tokens"] != "0"} == {
        ("a", "1"): "64"
    }
    assert all(float(row["value_s"]) > 0 for row in rows(out / "grid.csv"))

    checked = run("benchmarks.gpu.check", str(out))
    assert checked.returncode == 0, checked.stdout
    assert checked.stdout.count(": equal\n") == 3


def run_phase(phase, folder, monkeypatch):
    """Run a phase on one small cell, and return its rows."""
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    cell = ("--sequence-tokens", "384", "--micro-batches", "1", "--recompute", "full")
    cell += ("--lengths", "ragged")
    done = run("benchmarks.gpu", "--out", str(folder), "--phases", phase, *cell)
    assert done.returncode == 0, done.stdout[-4000:] + done.stderr[-4000:]
    return json.loads((folder / f"{phase}.json").read_text())["rows"]


def test_the_trainer_passes_the_benchmarks_checks(tmp_path, monkeypatch):
    checks = run_phase("verify", tmp_path, monkeypatch)
    assert [each["check"] for each in checks if each["passed"]] == [
        "transformers",
        "empty_experts",
        "plain",
        "offload",
        "resume",
        "fsdp",
        "fsdp_lora",
    ]


def test_train_steps_stay_within_the_estimated_memory(tmp_path, monkeypatch):
    row, peer = run_phase("train", tmp_path, monkeypatch)
    assert peer["libra_speedup"] == pytest.approx(peer["step_s"] / row["step_s"], rel=0.01)
    assert row["step_s"] > 0
    # Without recomputation it takes 1.6 times this estimate, with all scores at once more still.
    assert 0.5 < row["activations_gib"] / row["predicted_activations_gib"] <= 1


def test_only_lack_of_memory_is_a_result(monkeypatch):
    import torch

    cell = train_step.Cell(None, None, 8, 1)
    monkeypatch.setattr(train_step, "_trainer", lambda *_: torch.empty(2**60, dtype=torch.int8))
    assert train_step.measure(cell).status == "out_of_memory"
    monkeypatch.setattr(train_step, "_trainer", lambda *_: torch.empty(-1))
    with pytest.raises(RuntimeError, match="negative dimension"):
        train_step.measure(cell)


def test_whole_steps_are_measured_beside_their_prediction(tmp_path):
    done = run("benchmarks.gpu", "--out", str(tmp_path), "--phases", "e2e")
    assert done.returncode == 0, done.stdout[-4000:] + done.stderr[-4000:]

    result = json.loads((tmp_path / "e2e.json").read_text())
    assert result["replays"]
    assert result["measured"]["logprob_diff_mean"] < 1e-4
    for role in ("driver", "api_server", "engine_core"):
        assert result["measured"][f"{role}_cpu_us_per_token"] > 0
    for side in (result["predicted"], result["measured"]):
        assert min(side[f"{stage}_s"] for stage in ("rollout", "sleep", "train", "wake")) > 0
        assert side["trained_tokens_per_s"] * side["step_s"] == pytest.approx(8 * 48, rel=0.05)
    # The handover is part of the wake-up.
    assert result["predicted"]["publish_s"] == 0 < result["measured"]["publish_s"]


def test_an_emulated_gpu_sets_the_pace_of_rollout_and_is_labelled(tmp_path):
    emulated = ("--model-shape", "qwen3-8b", "--plan", "small", "--emulate", "A800")
    done = run("benchmarks.gpu", "--out", str(tmp_path), "--phases", "e2e", *emulated)
    assert done.returncode == 0, done.stdout[-4000:] + done.stderr[-4000:]

    result = json.loads((tmp_path / "e2e.json").read_text())
    assert (result["device"], result["replays"]) == ("emulated A800", True)
    assert "measured:" not in done.stdout
    assert "train_s" not in result["measured"]
    # Each of 16 steps reads 14 GiB of weights at 2 TB/s. A busy machine can only add to that.
    assert result["measured"]["rollout_s"] > 16 * 0.007
    assert result["predicted"]["rollout_s"] > 16 * 0.007


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (("--phases", "e2e", "--emulate", "H201"), "--emulate H201: "),
        (("--phases", "e2e,train", "--emulate", "H200"), "the phase train cannot be emulated"),
        (("--phases", "host", "--tp", "2"), "--tp 1 only"),
    ],
)
def test_what_cannot_be_emulated_is_refused(tmp_path, arguments, said):
    with pytest.raises(UserError, match=said):
        measure(parser().parse_args(["--out", str(tmp_path / "out"), *arguments]))
    assert not (tmp_path / "out").exists()


def test_host_time_is_compared_between_routes_and_with_bare_vllm(tmp_path):
    done = run("benchmarks.gpu", "--out", str(tmp_path), "--phases", "bare,host", "--emulate", "H200")
    assert done.returncode == 0, done.stdout[-4000:] + done.stderr[-4000:]

    assert json.loads((tmp_path / "bare.json").read_text())["device"] == "emulated H200"
    (case,) = json.loads((tmp_path / "host.json").read_text())["cases"]
    assert min(case[arm]["engine_core_us"] for arm in ("stock", "batched", "bare")) > 0
    ours, stock = (case[arm]["api_server_us"] for arm in ("batched", "stock"))
    assert case["ratios"]["api_server_over_stock"] == pytest.approx(ours / stock)


@pytest.mark.parametrize("options", [(), ("--eagle3",)], ids=["ngram", "eagle3"])
def test_speculative_steps_are_timed_beside_plain_ones_and_their_costs(tmp_path, options):
    done = run("benchmarks.gpu", "--out", str(tmp_path), "--phases", "speculation", *options)
    assert done.returncode == 0, done.stdout[-4000:] + done.stderr[-4000:]

    cells = json.loads((tmp_path / "speculation.json").read_text())["cells"]
    assert [(cell["batch"], cell["drafted_per_step"] > 0) for cell in cells] == [
        (1, True),
        (4, True),
        (8, bool(options)),  # A trained draft has one length for every batch.
    ]
    assert all(cell["step_ratio"] > 0 and cell["predicted_step_ratio"] > 1 for cell in cells)


@pytest.mark.timeout(3600)
def test_the_pretrained_model_learns_through_a_kill(tmp_path):
    done = run("benchmarks.gpu", "--out", str(tmp_path), "--phases", "learn")
    assert done.returncode == 0, done.stdout[-4000:] + done.stderr[-4000:]

    result = json.loads((tmp_path / "learn.json").read_text())
    first, *_, last = result["held_out_reward"].values()
    assert last - first >= 0.2
    assert result["transformers_reward_final"] - result["transformers_reward_start"] >= 0.2
    assert (result["processes_left_after_kill"], result["each_prompt_once"], result["replays"]) == (
        0,
        True,
        [True] * 2,
    )


def test_kv_aware_raises_a_real_engines_prefix_hits_as_predicted(tmp_path):
    done = run("benchmarks.gpu", "--out", str(tmp_path), "--phases", "admission")
    assert done.returncode == 0, done.stdout[-4000:] + done.stderr[-4000:]

    result = json.loads((tmp_path / "admission.json").read_text())
    hits = {
        side: [result[side][kind]["prefix_hit_rate"] for kind in ("concurrency_and_staleness", "kv_aware")]
        for side in ("predicted", "measured")
    }
    assert hits["measured"][1] > hits["measured"][0] + 0.3
    assert hits["measured"] == pytest.approx(hits["predicted"], abs=0.15)


def test_rollout_is_compared_with_bare_vllm(tmp_path):
    done = run("benchmarks.gpu", "--out", str(tmp_path), "--phases", "e2e,bare")
    assert done.returncode == 0, done.stdout[-4000:] + done.stderr[-4000:]

    ours, bare = (json.loads((tmp_path / f"{name}.json").read_text()) for name in ("e2e", "bare"))
    assert bare["libra_over_bare"] == pytest.approx(bare["rollout_s"] / ours["measured"]["rollout_s"])


@pytest.mark.timeout(3600)
def test_what_needs_several_gpus_is_rehearsed_with_a_verdict_each(tmp_path):
    done = run("benchmarks.gpu", "--out", str(tmp_path), "--phases", "multi")
    assert done.returncode == 0, done.stdout[-4000:] + done.stderr[-4000:]

    found = json.loads((tmp_path / "multi.json").read_text())["rows"]
    assert {row["check"]: row["verdict"] for row in found} == dict.fromkeys(
        ("dp2", "pp2", "fsdp2", "sync", "swap", "join", "tp2"), "passed"
    )


def test_a_misspelt_setting_is_refused_before_any_check_of_several_gpus(tmp_path):
    done = run("benchmarks.gpu", "--out", str(tmp_path), "--phases", "multi", "--set", "batch_sise=8")
    assert done.returncode == 2
    (line,) = done.stderr.splitlines()
    assert "batch_sise" in line
    assert "batch_size" in line
    assert not (tmp_path / "multi.json").exists()


@pytest.mark.timeout(3600)
def test_a_host_is_qualified_and_its_costs_price_a_simulation(tmp_path):
    out = tmp_path / "host"
    done = run("benchmarks.gpu.qualify", "--out", str(out))
    assert done.returncode == 0, done.stdout[-4000:] + done.stderr[-4000:]

    rows = json.loads((out / "verdicts.json").read_text())["rows"]
    assert [row["check"] for row in rows if row["verdict"] == "passed"] == ["trainer", "engine_tp1", "steps"]
    file = out / "steps/e2e/mine.yaml"
    file.write_text(f"base_config: {out / 'costs.yaml'}\n" + file.with_name("experiment.yaml").read_text())
    simulated = run("sim", "run", str(file), "--out", str(tmp_path / "run"))
    assert simulated.returncode == 0, simulated.stderr
    assert "engine steps are measured" in " ".join((simulated.stdout + simulated.stderr).split())


@pytest.mark.parametrize("backend", ["fsdp", "lora"])
def test_the_phase_train_measures_the_fsdp_backend(tmp_path, monkeypatch, backend):
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    cell = ("--sequence-tokens", "384", "--micro-batches", "1", "--recompute", "full", "--lengths", "ragged")
    done = run("benchmarks.gpu", "--out", str(tmp_path), "--phases", "train", "--backend", backend, *cell)
    assert done.returncode == 0, done.stdout[-4000:] + done.stderr[-4000:]
    row, peer = json.loads((tmp_path / "train.json").read_text())["rows"]
    print(row, peer)
    assert peer["libra_speedup"] > 0
    assert 0.3 < row["activations_gib"] / row["predicted_activations_gib"] < 2
