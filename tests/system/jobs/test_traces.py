"""Traces from the command line to the record: notes, the user's ids, and cache hits beside an independent LRU."""

import json
import subprocess
import sys
from collections import OrderedDict
from pathlib import Path

import numpy as np
import pytest
import yaml

import sim
from libra.record.reader import Run
from libra.workloads.check import drain, open_trace
from sim.cli.main import main
from tests.system.tiny import write_experiment

DATA = Path(__file__).parents[4] / "shared" / "data"
TURNS = "trajectory_id,turn,prompt_tokens,output_tokens"


def experiment(workload, tp=2, count=4, **rollout):
    return {
        "name": "trace",
        "hardware_config": "H100",
        "model_arch_config": "Qwen3-8B",
        "cluster": {"num_nodes": 1, "gpus_per_node": tp * count},
        "train_gpus": 0,
        "n_samples": 1,
        "max_concurrent_rollouts": 100_000,
        "heterogeneous_rollout": {"instances": [{"tp": tp, "count": count}], **rollout},
        "workload": workload,
    }


@pytest.fixture
def command(tmp_path, capsys):
    """Run a verb on a trace. Returns the output folder and what was printed on stderr."""

    def command(verb, content, *more, **workload):
        (tmp_path / "trace.csv").write_text(content)
        (tmp_path / "e.yaml").write_text(yaml.safe_dump(experiment({"path": "trace.csv", **workload})))
        assert main([verb, str(tmp_path / "e.yaml"), "--out", str(tmp_path / "out"), "--fresh", *more]) == 0
        return tmp_path / "out", capsys.readouterr().err

    return command


def makespan_s(folder):
    return Run.open(folder).trajectories["finished_s"].max()


@pytest.mark.parametrize("start", [3600, 1_700_000_000])
def test_a_late_trace_plays_like_one_that_starts_at_zero(command, start):
    trace = "t,prompt_tokens,output_tokens\n{},900,20\n{},400,60\n"
    folder, printed = command("run", trace.format(0, 1.5), "--details", kind="requests")
    assert "shifted" not in printed
    assert "note: workload: column t is read as seconds" in printed
    expected = makespan_s(folder)
    folder, printed = command("run", trace.format(start, start + 1.5), "--details", kind="requests")
    assert makespan_s(folder) == expected == pytest.approx(1.788, abs=0.01)
    note = f"workload: the first arrival is at {start} s: times are shifted to start at 0"
    assert f"note: {note}" in printed
    assert note in Run.open(folder).manifest["notes"]


def test_a_run_names_an_ignored_column_and_a_mapping_plays_it(command):
    trace = f"{TURNS},tool_name,took\na,0,100,20,bash,30\na,1,150,20,,\n"
    printed = command("run", trace, "--details", kind="turns", tool_latency_s=0)[1]
    assert "note: workload: columns ignored: took" in printed
    folder, _ = command("run", trace, kind="turns", columns={"tool_latency_s": "took"})
    assert makespan_s(folder) == pytest.approx(30.2, abs=0.05)


def test_sweeps_and_the_python_api_give_each_note_once(command, tmp_path, caplog):
    note = "note: workload: columns ignored: extra"
    more = ("--set", "sweep.seeds=2", "--jobs", "1", "--details")
    assert command("sweep", f"{TURNS},extra\na,0,100,20,x\n", *more, kind="turns")[1].count(note) == 1
    sim.run(tmp_path / "e.yaml")
    assert note not in caplog.messages
    caplog.set_level("INFO", "libra")
    sim.run(tmp_path / "e.yaml")
    assert caplog.messages.count(note) == 1
    sim.sweep(tmp_path / "e.yaml", seeds=2)
    assert caplog.messages.count(note) == 2


def test_the_user_s_ids_are_in_the_record_and_survive_playing_it_again(command):
    folder, _ = command("run", f"{TURNS}\nissue-17,0,100,90\n007,0,300,40\n", kind="turns")
    table = Run.open(folder).trajectories
    assert dict(zip(table["source_id"], table["output_tokens"], strict=True)) == {"issue-17": 90, "007": 40}
    assert drain(open_trace(folder).source)[0].source_id == ("issue-17", "007")


def test_check_takes_a_mapping_and_a_limit(tmp_path, capsys):
    (tmp_path / "log.tsv").write_text("at\tin\tout\n0\t5\t5\n1500\t5\t5\nbroken\n")
    words = ["check", str(tmp_path / "log.tsv"), "--limit", "2", "--time-unit", "ms"]
    assert main(words) == 2
    assert "--column" in capsys.readouterr().err
    assert main([*words, "--column=t=at", "--column=prompt_tokens=in", "--column=output_tokens=out"]) == 0
    assert "arrival_span_s 1.5" in " ".join(capsys.readouterr().out.split())
    assert main([*words, "--column", "t"]) == 2


def hit_rates(path, **options):
    """Return the simulated hit rate of one replica, and that of an LRU cache of its size over the hash ids."""
    workload = {"kind": "requests", "path": str(path), "rate_scale": 0.5}
    result = sim.run(experiment(workload, count=1, max_model_len=131072, **options))
    capacity = int(result.replicas["kv_capacity_tokens"].iloc[0]) // 512
    cache, hits, total = OrderedDict(), 0, 0
    for request in map(json.loads, path.read_text().splitlines()):
        ids = request["hash_ids"]
        found = next((i for i, block in enumerate(ids) if block not in cache), len(ids))
        hits += min(found * 512, request["input_length"])
        total += request["input_length"]
        for block in reversed(ids):
            cache[block] = cache.pop(block, None)
        while len(cache) > capacity:
            cache.popitem(last=False)
    return result.summary["prefix_hit_rate"], hits / total


def test_cache_hits_follow_the_hash_ids_under_eviction(tmp_path):
    rng = np.random.default_rng(3)
    conversations = [[0] for _ in range(60)]
    with (tmp_path / "trace.jsonl").open("w") as file:
        for i in range(300):
            ids = conversations[rng.integers(len(conversations))]
            ids += range(1 + 100 * i, 1 + 100 * i + rng.integers(4, 12))
            request = {
                "timestamp": 3000 * i,
                "input_length": 512 * len(ids),
                "output_length": 2,
                "hash_ids": ids,
            }
            file.write(json.dumps(request) + "\n")
    simulated, lru = hit_rates(tmp_path / "trace.jsonl", tp=1)
    assert 0.15 < lru < 0.5, "with no eviction it would be above 0.6"
    assert simulated == pytest.approx(lru, abs=0.005)


@pytest.mark.data
@pytest.mark.skipif(not DATA.is_dir(), reason="needs the development data in ../shared/data")
def test_mooncake_s_hit_rate_is_that_of_an_independent_lru():
    simulated, lru = hit_rates(DATA / "native" / "conversation_trace.jsonl", tp=4)
    print(f"simulated {simulated:.2%}, LRU {lru:.2%}")
    assert simulated == pytest.approx(lru, abs=0.005)


def test_a_run_with_only_its_summary_loads_no_large_library(tmp_path):
    workload = {"kind": "requests", "path": "r.csv"}
    file = write_experiment(tmp_path, {"train_gpus": 0, "n_samples": 1, "workload": workload})
    (tmp_path / "r.csv").write_text("t,prompt_tokens,output_tokens\n0,900,20\n1.5,400,60\n")
    words = ["-X", "importtime", "-m", "sim", "run", file, "--record", "summary", "--out", tmp_path / "out"]
    done = subprocess.run([sys.executable, *words], capture_output=True, text=True, check=True)
    imported = {line.rpartition("|")[2].strip() for line in done.stderr.splitlines()}
    assert imported & {"numpy", "pandas", "scipy", "matplotlib"} == {"numpy"}
