"""The phase `train` of the GPU benchmark around a scripted trainer: rows, failures, refusals."""

import csv
import json
from concurrent.futures import BrokenExecutor, ThreadPoolExecutor

import pytest

from benchmarks.gpu import train
from benchmarks.gpu.__main__ import parser
from benchmarks.gpu.plan import FULL
from benchmarks.gpu.progress import Progress
from benchmarks.gpu.train_step import Device, Measured, batch_of
from executor.trainer.batch import plan_step
from libra.core.errors import UserError


def options(text):
    return parser().parse_args(
        f"--out unused --model-shape qwen3-4b --lengths fixed --trainers libra {text}".split()
    )


@pytest.fixture
def run(monkeypatch, tmp_path):
    def run(text, measure):
        monkeypatch.setattr(train, "_check_installed", lambda *_: None)
        monkeypatch.setattr(train, "own_process", ThreadPoolExecutor)
        monkeypatch.setattr(train, "find_device", lambda: Device("NVIDIA H200", True, {}))
        monkeypatch.setattr(train, "measure", measure)
        train.run_train(options(text), FULL, tmp_path, Progress())
        return json.loads((tmp_path / "train.json").read_text())["rows"]

    return run


def test_a_failure_ends_its_series_only_and_rows_are_written_as_they_come(run, tmp_path):
    written = []

    def measure(cell):
        written.append(len(list(csv.DictReader((tmp_path / "train.csv").read_text().splitlines()))))
        if cell.sequence_tokens == 1024:
            return Measured("ok", (1.0,))
        if cell.config.recompute == "full":
            raise BrokenExecutor
        return Measured("out_of_memory")

    rows = run("--sequence-tokens 4096 1024 2048 --micro-batches 1", measure)
    assert [row["status"] for row in rows] == ["ok", "died", "skipped", "ok", "out_of_memory", "skipped"]
    assert written == [0, 1, 3, 4]
    assert rows[4]["mfu"] is None
    assert rows[5]["predicted_peak_gib"] > rows[4]["predicted_peak_gib"] > rows[1]["predicted_peak_gib"]
    with pytest.raises(UserError, match="no train step ran"):
        run("", lambda cell: Measured("out_of_memory"))


def test_mfu_counts_useful_work_over_the_median_step(run):
    text = "--sequence-tokens 8192 --micro-batches 2 --micro-batch-size 2"
    full, none = run(text, lambda cell: Measured("ok", (9.0, 4.0, 3.0)))
    flops_per_token = 6 * 4.022e9 + 6 * 36 * 32 * 128 * 8192
    assert (full["step_s"], full["step_spread_s"], full["tokens_per_s"]) == (4.0, 6.0, 8192)
    assert full["mfu"] == none["mfu"] == pytest.approx(flops_per_token * 8192 / 989e12, rel=2e-3)
    assert full["predicted_step_s"] > none["predicted_step_s"]


def test_the_peer_gets_the_same_fixed_and_ragged_cells_and_is_compared_cell_by_cell(run):
    text = "--sequence-tokens 8192 --micro-batches 4 --recompute none"
    text += " --lengths fixed ragged --trainers libra transformers"
    cells = []

    def measure(cell):
        cells.append(cell)
        return Measured("ok", (1.0 + cell.peer * (1 + cell.ragged),))

    rows = run(text, measure)
    assert [(row["trainer"], row["lengths"], row["libra_speedup"]) for row in rows] == [
        ("libra", "fixed", None),
        ("libra", "ragged", None),
        ("transformers", "fixed", 2.0),
        ("transformers", "ragged", 3.0),
    ]
    ragged = cells[1].lengths
    assert ragged == cells[3].lengths
    assert 4 * min(ragged) < max(ragged) <= 8192
    assert rows[1]["tokens_per_s"] == sum(ragged)
    assert rows[1]["mfu"] / rows[1]["tokens_per_s"] < rows[0]["mfu"] / rows[0]["tokens_per_s"]
    assert rows[2]["predicted_step_s"] is None


def test_every_trajectory_of_a_cell_is_trained():
    for cell in train.series_of(options("--sequence-tokens 8"), FULL)[0]:
        plan = plan_step(batch_of(cell), normalize_std=True, aggregation="token_mean", max_length_tokens=8)
        assert [sample.num_loss_tokens for sample in plan.samples] == [7] * cell.micro_batches
        assert plan.advantages.all()


@pytest.mark.parametrize(
    ("name", "known"),
    [("NVIDIA A800-SXM4-80GB", "A800"), ("NVIDIA GeForce RTX 4090", "RTX4090"), ("NVIDIA H100 PCIe", None)],
)
def test_a_device_is_found_in_the_catalogue(name, known):
    gpu = train.catalogue_gpu(Device(name, True, {}))
    assert (gpu and gpu.name) == known


@pytest.mark.parametrize(
    "text", ["--tp 2", "--sequence-tokens 1", "--sequence-tokens 50000", "--micro-batches 0"]
)
def test_bad_options_are_named(text):
    with pytest.raises(UserError, match=f"{text}: "):
        train.series_of(options(text), FULL)
