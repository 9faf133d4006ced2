"""Which checks `benchmarks.gpu.qualify` runs on a host, and what it makes of their results."""

import json
import shutil
from importlib.resources import files
from pathlib import Path

import pytest

from benchmarks.gpu import qualify
from libra.config.document import load_document
from libra.core.errors import UserError
from libra.job.resolve import resolve
from sim.backend.config import SimConfig


def test_a_failed_check_stops_no_other_and_the_costs_hold_what_was_measured(tmp_path, monkeypatch, capsys):
    def run(host, check, module, *arguments):
        if check in ("trainer", "steps"):
            raise UserError(f"{check} broke")
        if module == "benchmarks.gpu":
            settings = dict.fromkeys(
                ("max_num_seqs", "max_num_batched_tokens", "max_model_len", "block_size"), 16
            )
            facts = {"settings": settings | {"dtype": "bfloat16"}, "vllm": "vllm 0.26.0", "kv_tokens": 9}
            (tmp_path / check).mkdir()
            (tmp_path / check / "facts.json").write_text(json.dumps(facts | {"async_scheduling": True}))
        elif module == "sim":
            tp = arguments[arguments.index("--tp") + 1]
            shutil.copy(
                files("libra.cost") / f"calibrations/h200_qwen3-14b_tp{tp}_vllm0.26.0.yaml", arguments[-1]
            )

    monkeypatch.setattr(qualify._Host, "_run", run)
    assert qualify._run_checks(qualify._Host(tmp_path, "H200", 2, "qwen3-14b")) == 1
    rows = json.loads((tmp_path / "verdicts.json").read_text())["rows"]
    assert [row["verdict"] for row in rows] == ["failed", *["passed"] * 2, *["skipped"] * 2, "failed"]
    assert "steps broke" in capsys.readouterr().out

    (tmp_path / "elsewhere").mkdir()
    file = tmp_path / "elsewhere" / "mine.yaml"
    mine = {"base_config": "../costs.yaml", "heterogeneous_rollout": {"instances": [{"tp": 2}]}}
    mine |= {
        "name": "mine",
        "total_steps": 1,
        "batch_size": 8,
        "train_gpus": 4,
        "workload": {"kind": "preset", "preset": "dapo_math"},
    }
    file.write_text(json.dumps(mine | {"cluster": {"num_nodes": 1, "gpus_per_node": 8}}))
    used = resolve(load_document(file), {"sim": SimConfig}).experiment.cost.rollout.calibrations
    assert [Path(each).resolve() for each in used] == [tmp_path / f"engine_tp{tp}.yaml" for tp in (1, 2)]


def test_a_model_that_is_too_large_for_one_gpu_is_calibrated_only_where_it_fits(tmp_path):
    host = qualify._Host(tmp_path, "RTX4090", 2, "qwen3-32b")
    assert host.trained_shape == "qwen3-0.6b"
    assert qualify._Host(tmp_path, "H200", 1, "qwen3-4b").trained_shape == "qwen3-4b"
    with pytest.raises(qualify._Skipped, match="Qwen3-32B"):
        host.engine(2)


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        ([], "is not empty"),
        (["--model-shape", "qwen3-30b-a3b"], "dense"),
        (["--model-shape", "gpt"], "unknown"),
    ],
)
def test_bad_input_is_refused_before_anything_runs(tmp_path, capsys, arguments, said):
    (tmp_path / "mine.txt").write_text("kept")
    assert qualify.main(["--out", str(tmp_path), *arguments]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert said in line
    assert [each.name for each in tmp_path.iterdir()] == ["mine.txt"]
