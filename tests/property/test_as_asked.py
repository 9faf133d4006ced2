"""A run plays what its experiment asks for, for every kind of workload, or says what differs."""

import json
import random

import pytest

import sim
from libra.core.errors import UserError
from libra.core.ids import Supply
from libra.workloads.check import drain, open_trace
from libra.workloads.parquet import write_chunks
from tests.support.examples import examples
from tests.system.tiny import write_experiment

HEADER = "trajectory_id,turn,prompt_tokens,output_tokens,prompt_id"
PRESET = {"kind": "preset", "preset": "tau_dialogue"}
SERVING = {"train_gpus": 0, "n_samples": 1, "heterogeneous_rollout.instances": [{"tp": 1}]}


def run(folder, changes, **options):
    return sim.run(write_experiment(folder, changes), **options)


def write_turns(path, rng, *, arrives=False):
    """Forty prompts with 1 to 9 samples each, whose lengths tell the prompt."""
    rows = [HEADER + ",arrival_s" * arrives]
    for prompt in range(40):
        for sample in range(rng.randint(1, 9)):
            for turn in range(rng.randint(1, 2)):
                row = f"{prompt}-{sample},{turn},{100 + prompt + 50 * turn},{rng.randint(2, 9)},{prompt}"
                rows.append(row + f",{prompt / 10}" * arrives)
    path.write_text("\n".join(rows))
    return {"kind": "turns", "path": str(path), "tool_latency_s": 0}


def workload_of(kind, folder, rng, n_samples):
    turns = write_turns(folder / "t.csv", rng, arrives=kind == "arriving")
    if kind == "run":
        run(folder, SERVING | {"workload": turns | {"repeat": 1}}, out=folder / "first")
    elif kind == "written":
        write_chunks(drain(open_trace(folder / "t.csv").source), folder / "first", supply=Supply.PULL)
    (folder / "r.csv").write_text(
        "t,prompt_tokens,output_tokens\n" + "".join(f"{n},90,5\n" for n in range(40))
    )
    return {
        "preset": PRESET | {"num_prompts": 5, "num_epochs": 9, "length_scale": 0.1},
        "turns": turns,
        "repeated": turns | {"repeat": rng.randint(1, 3), "num_epochs": 2, "order": "shuffle"},
        "arriving": turns | {"repeat": n_samples},
        "requests": {"kind": "requests", "path": "r.csv"},
        "environment": {
            "kind": "environment",
            "environment": {"kind": "arithmetic"},
            "simulated": turns | {"repeat": 1},
        },
    }.get(kind, {"kind": "run", "path": "first"})


@pytest.mark.parametrize("seed", range(examples(16) // 5))
@pytest.mark.parametrize(
    "kind", ["preset", "turns", "repeated", "arriving", "requests", "run", "written", "environment"]
)
def test_every_trained_batch_has_the_size_asked_for(tmp_path, kind, seed):
    rng = random.Random(f"{kind}{seed}")
    n_samples, num_groups = 1 if kind == "requests" else rng.randint(1, 6), rng.randint(1, 4)
    sizes = {"n_samples": n_samples, "batch_size": n_samples * num_groups, "total_steps": 3}
    result = run(tmp_path, sizes | {"workload": workload_of(kind, tmp_path, rng, n_samples)})
    trained = result.trajectories.query("place == 'trained'")
    assert trained.groupby("train_step").size().tolist() == [n_samples * num_groups] * 3
    groups = trained.groupby("group_id")
    assert groups.size().tolist() == [n_samples] * 3 * num_groups
    assert groups["prompt_tokens"].nunique().max() == 1
    of_the_run = [line for line in result.warnings if not line.endswith("than the recorded one")]
    assert not [line for line in of_the_run if "batch_size" in line or "n_samples" in line]


def recorded_groups(folder, **more):
    rows = "".join(f"\n{task}-{n},0,200,30,{task}" for task in range(3) for n in range(16))
    (folder / "t.csv").write_text(HEADER + rows)
    return {
        "n_samples": 4,
        "batch_size": 8,
        "workload": {"kind": "turns", "path": "t.csv", "repeat": 1, "tool_latency_s": 0, **more},
    }


def test_split_groups_play_each_trajectory_once(tmp_path):
    result = run(tmp_path, recorded_groups(tmp_path) | {"total_steps": 6})
    assert result.trajectories["source_id"].nunique() == len(result.trajectories) == 48
    assert any(
        "groups of 16 become groups of n_samples=4" in each for each in result.record.manifest["notes"]
    )


def test_groups_that_are_kept_as_recorded_are_said_to_change_the_batch(tmp_path):
    result = run(tmp_path, recorded_groups(tmp_path, regroup=False, num_epochs=1))
    assert "2 of 2 steps trained on 16 to 32 trajectories, not on batch_size=8" in result.warnings[0]
    assert result.warnings[1] == "n_samples is 4, but the workload was played in its own groups of 16"


def test_a_short_last_step_is_pointed_out(tmp_path):
    (line,) = run(tmp_path, {"batch_size": 6, "workload.num_epochs": 1}).warnings
    assert line == "1 of 2 steps trained on 2 trajectories, not on batch_size=6, because the prompts ran out"


def test_requests_cannot_fill_groups_and_may_outlast_the_steps(tmp_path):
    changes = {"workload": workload_of("requests", tmp_path, random.Random(0), 1)}
    with pytest.raises(UserError, match=r"^n_samples is 2, but .* groups of 1; no trajectory was trained"):
        run(tmp_path, changes)
    assert "before the end of the trace" in run(tmp_path, changes | {"n_samples": 1}).warnings[-1]


@pytest.mark.parametrize(
    ("over_groups", "last_tokens", "warning"),
    [
        (None, 1000, None),
        (200, 271, "saw only 20% of its drift"),
        (10, 1000, "ended after 10 of the 40 groups"),
    ],
)
def test_a_drift_spans_the_run_or_the_run_says_so(tmp_path, over_groups, last_tokens, warning):
    drift = {"from_mean_tokens": 100, "to_mean_tokens": 1000, "over_groups": over_groups}
    workload = {"kind": "preset", "preset": "dapo_math", "drift": drift, "tail_weight": 0}
    result = run(tmp_path, {"workload": workload, "total_steps": 10, "batch_size": 32, "n_samples": 8})
    last = result.trajectories.query("36 <= group_id < 40")["output_tokens"].mean()
    assert last == pytest.approx(last_tokens, rel=0.3)
    assert [warning in line for line in result.warnings if "drift" in line] == [True] * bool(warning)


def test_a_run_is_played_again_with_the_prefixes_that_its_requests_shared(tmp_path):
    hashes = [[*range(n % 3 * 100, n % 3 * 100 + 2 + n % 4), 1000 + n] for n in range(30)]
    rows = [
        {"timestamp": 200 * n, "input_length": 512 * len(ids), "output_length": 8, "hash_ids": ids}
        for n, ids in enumerate(hashes)
    ]
    (tmp_path / "t.jsonl").write_text("\n".join(map(json.dumps, rows)))
    results = [
        run(tmp_path, SERVING | {"workload": {"kind": kind, "path": path}}, out=tmp_path / out)
        for kind, path, out in (("requests", "t.jsonl", "a"), ("run", "a", "b"), ("run", "b", "c"))
    ]
    assert results[0].summary["prefix_hit_rate"] > 0.5
    for again in results[1:]:
        assert again.turns["cached_tokens"].tolist() == results[0].turns["cached_tokens"].tolist()
        assert again.warnings == results[0].warnings
    (tmp_path / "a" / "shared_prefixes.parquet").unlink()  # as in a real run, or one of an earlier release
    lost = run(tmp_path, SERVING | {"workload": {"kind": "run", "path": "a"}})
    assert lost.summary["prefix_hit_rate"] == 0
    assert (
        f"found {results[0].summary['prefix_hit_rate']:.0%} of its prompt tokens in prefixes"
        in lost.warnings[-1]
    )
