"""GPUs from a mapping or a file, and costs that follow figures and shapes instead of names."""

import json
from dataclasses import replace
from importlib.resources import files
from pathlib import Path

import pytest
import yaml

from libra.config.document import load_document
from libra.core.errors import UserError
from libra.cost.hardware import catalogue, find_gpu, gpu_names
from libra.cost.serving.calibration import load_calibration
from libra.cost.serving.sources import RolloutCostConfig, rollout_costs
from libra.job.problem import planning_problem
from libra.job.resolve import resolve
from sim.validation.calibrate import transfer
from tests.support.checkpoints import checkpoint
from tests.system.tiny import write_experiment

MINE = """\
memory_gib: 72
memory_bytes_per_s: 1.6e12
peak_bf16_flops: 376e12
nvlink_bytes_per_s: 0
network_bytes_per_s: 25e9
pcie_bytes_per_s: 32e9
"""
H200_TP2 = str(files("libra.cost") / "calibrations" / "h200_qwen3-14b_tp2_vllm0.26.0.yaml")


@pytest.mark.parametrize(
    ("name", "tflops", "memory_tb_per_s", "nvlink_gb_per_s"),
    [("H20", 148, 4.0, 450), ("H800", 989, 3.35, 200), ("B200", 2250, 8.0, 900)],
)
def test_new_gpus_have_their_figures_and_analytic_costs(name, tflops, memory_tb_per_s, nvlink_gb_per_s):
    gpu = find_gpu(name)
    figures = (gpu.peak_bf16_flops / 1e12, gpu.memory_bytes_per_s / 1e12, gpu.nvlink_bytes_per_s / 1e9)
    assert figures == (tflops, memory_tb_per_s, nvlink_gb_per_s)
    assert "aiconfigurator" in gpu.source
    assert rollout_costs(name, "Qwen3-8B", [2])[2].method == "analytic"


def test_a_copy_of_a_catalogue_entry_is_that_gpu_and_no_two_entries_share_measurements():
    for name in gpu_names():
        gpu = find_gpu(name)
        assert find_gpu({"name": name, **catalogue("gpus")[name]}) == gpu
        assert [other for other in gpu_names() if find_gpu(other).same_engine_speed(gpu)] == [name]


def test_a_file_beside_the_experiment_is_stored_by_content_and_can_be_planned_for(tmp_path):
    experiment = write_experiment(tmp_path, {"hardware_config": "mine.yaml"})
    (tmp_path / "mine.yaml").write_text(MINE)
    resolved = resolve(load_document(experiment), {})
    (tmp_path / "mine.yaml").unlink()
    stored = resolved.tree()["hardware_config"]
    assert (stored["name"], stored["peak_bf16_flops"]) == ("mine", 376e12)
    cost = resolved.experiment.rollout_costs()[2]
    assert cost.method == "analytic"
    assert cost.decode_base_s > 1.5 * rollout_costs("H800", "Qwen3-8B", [2])[2].decode_base_s
    assert planning_problem(resolved.experiment, resolved.policies["routing"].config).gpu.memory_gib == 72


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_json_and_files_from_windows_read_alike(tmp_path, encoding):
    (tmp_path / "mine.yaml").write_text(MINE)
    figures = {key: float(value) for key, value in yaml.safe_load(MINE).items()}
    (tmp_path / "mine.json").write_text(json.dumps(figures, indent="\t"), encoding=encoding, newline="\r\n")
    assert find_gpu(str(tmp_path / "mine.json")) == find_gpu(str(tmp_path / "mine.yaml"))


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"memory_gib": 80}, "memory_bytes_per_s, peak_bf16_flops, .* must be given, or .* base: H100"),
        ({"base": "H101"}, "base: 'H101' is not in the cost catalogue"),
        ({"base": "H100", "memory_gb": 80}, "memory_gb: unknown key; did you mean memory_gib"),
        ({"base": "H100", "peak_bf16_flops": 989}, "peak_bf16_flops: 989 is not .* FLOP per second"),
        ({"base": "H100", "network_bytes_per_s": 0}, "network_bytes_per_s: 0 is not"),
        ({"base": "H100", "memory_gib": True}, "memory_gib: True is not"),
        (
            {"base": "H100", "architecture": "volta"},
            "architecture: 'volta' is unknown; choose one of: ampere",
        ),
        ("missing.yaml", "missing.yaml: cannot be read"),
        ("turns.csv/gpu", "cannot be read"),
        ("H1000", "not in the cost catalogue.*or describe it in a mapping"),
        (80, "must be text"),
    ],
)
def test_a_bad_gpu_is_refused_with_its_place(tmp_path, given, message):
    experiment = write_experiment(tmp_path, {"hardware_config": given})
    with pytest.raises(UserError, match=rf"tiny.yaml:2: hardware_config.*{message}") as caught:
        resolve(load_document(experiment), {})
    assert "\n" not in str(caught.value)


def test_measurements_follow_a_gpus_speed_and_not_its_name():
    def cost(**changes):
        return rollout_costs({"base": "H200", **changes}, "Qwen3-14B", [2])[2]

    measured = rollout_costs("H200", "Qwen3-14B", [2])[2]
    assert (cost(network_bytes_per_s=1e9), cost().method) == (measured, "measured")
    assert cost(name="H200", memory_bytes_per_s=2e12).method == "transferred"
    assert cost(architecture="other").method == "analytic"
    smaller = cost(memory_gib=70)
    assert smaller.kv_capacity_tokens < measured.kv_capacity_tokens / 2
    assert replace(smaller, kv_capacity_tokens=measured.kv_capacity_tokens) == measured


def test_a_calibration_can_be_transferred_to_a_gpu_of_ones_own(tmp_path):
    (tmp_path / "mine.yaml").write_text(MINE)
    made = transfer(load_calibration(Path(H200_TP2)), str(tmp_path / "mine.yaml"), "2026-01-01")
    assert (made.stamp.gpu, made.stamp.method) == ("mine", "transferred")


def test_costs_follow_a_models_shape_and_not_its_folder(tmp_path):
    tuned = checkpoint(tmp_path / "my-checkpoint")
    namesake = checkpoint(tmp_path / "Qwen3-14B", num_hidden_layers=20)
    measured, named = rollout_costs("H200", "Qwen3-14B", [2]), RolloutCostConfig((H200_TP2,))
    assert rollout_costs("H200", tuned, [2]) == rollout_costs("H200", tuned, [2], config=named) == measured
    assert [rollout_costs(gpu, namesake, [2])[2].method for gpu in ("H200", "H100")] == ["analytic"] * 2
    with pytest.raises(UserError, match="Qwen3-14B of another shape"):
        rollout_costs("H200", namesake, [2], config=named)


def test_a_context_beyond_the_models_own_is_refused(tmp_path):
    short = checkpoint(tmp_path / "short", max_position_embeddings=4096)
    yarn = {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 4096}
    scaled = checkpoint(tmp_path / "scaled", max_position_embeddings=4096, rope_scaling=yarn)

    def context_of(model, context):
        changes = {"model_arch_config": str(model), "heterogeneous_rollout.max_model_len": context}
        job = resolve(load_document(write_experiment(tmp_path, changes | {"train_gpus": 0})), {})
        return job.experiment.heterogeneous_rollout.max_model_len

    assert (context_of(short, 4096), context_of(scaled, 16384)) == (4096, 16384)
    with pytest.raises(UserError, match=r"6,637, but the model's config\.json allows 4,096"):
        context_of(short, 6637)
    with pytest.raises(UserError, match="allows 16,384"):
        context_of(scaled, 16385)
