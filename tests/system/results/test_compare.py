"""A comparison of runs leads with step time and throughput, and warns of runs that are not alike."""

import json
import pickle
import shutil
import warnings

import pandas as pd
import pytest

import sim
from libra.core.errors import ResultWarning
from sim.cli.main import main
from sim.results.run import RunResult

JOB = {
    "name": "mine",
    "hardware_config": "H100",
    "model_arch_config": "Qwen3-4B",
    "cluster": {"num_nodes": 1, "gpus_per_node": 8},
    "train_gpus": 4,
    "cost": {"profile": "generic"},
    "max_concurrent_rollouts": 64,
    "heterogeneous_rollout": {"instances": [{"tp": 1, "count": 4}], "max_model_len": 40_960},
    "batch_size": 16,
    "n_samples": 4,
    "total_steps": 4,
    "max_head_offpolicyness": 0,
    "workload": {"kind": "preset", "preset": "search_r1", "num_prompts": 16},
}


def run(**changes):
    return sim.run(JOB, set=changes, record="summary")


@pytest.fixture(scope="module")
def planned():
    return run()


def test_like_runs_lead_with_step_time_and_end_with_the_cause(planned):
    other = run(max_concurrent_rollouts=4)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        table = sim.compare(planned, other)
    assert list(table.index[:2]) == ["step_s", "trained_tokens_per_s"]
    assert set(table.index) == set(planned.summary.index)
    lines = str(table).splitlines()
    assert (lines[2].startswith("step time [s]"), len(lines) <= 15) == (True, True)
    for text in (" ".join(lines), table._repr_html_()):
        assert "no interval and no verdict" in text.partition("It uses")[0]
        assert "GPU time" in text.partition("It uses")[2]
    assert "prefix_hit_rate" in table.details()
    assert type(table.loc[["prefix_hit_rate"]]) is pd.DataFrame
    assert str(pickle.loads(pickle.dumps(table))) == str(table)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"total_steps": 2}, "length: work of 2 train steps against 4 train steps"),
        ({"workload.preset": "dapo_math", "workload.max_new_tokens": 64}, "data: samples of 64 tokens"),
        (
            {"heterogeneous_rollout.instances": [{"tp": 2, "count": 2}]},
            "setup: replicas 2 x TP 2 against 4 x TP 1",
        ),
        ({"hardware_config": "H200"}, "setup: GPUs 8 x H200 against 8 x H100"),
    ],
)
def test_unlike_runs_get_a_warning(planned, capsys, changes, message):
    other = run(**changes)
    with pytest.warns(ResultWarning) as caught:
        table = sim.compare(planned, other)
    assert any(f"b differs from a in {message}" in str(each.message) for each in caught)
    assert main(["compare", str(planned.directory), str(other.directory)]) == 0
    for text in (capsys.readouterr().out, table._repr_html_()):
        assert message in text
        assert ("no comparison of speed" in " ".join(text.split())) == (not message.startswith("setup"))


@pytest.mark.parametrize("data_path", [None, "problems.parquet"])
def test_a_real_run_on_toy_tasks_is_named(planned, tmp_path, data_path):
    file = shutil.copytree(planned.directory, tmp_path / "real") / "manifest.json"
    manifest = json.loads(file.read_text()) | {"world": "executor"}
    manifest["config"]["workload"] = {
        "kind": "environment",
        "environment": {"kind": "dapo_math", "data_path": data_path},
    }
    file.write_text(json.dumps(manifest))
    found = sim.compare(planned, RunResult(file.parent)).warnings
    assert ["generated toy tasks" in line for line in found] == [True] * (data_path is None)


def test_the_commands_flag_prints_every_metric(planned, capsys):
    for flags in ([], ["--details"]):
        assert main(["compare", str(planned.directory), str(planned.directory), *flags]) == 0
        assert ("prefix hit rate" in capsys.readouterr().out) == bool(flags)
