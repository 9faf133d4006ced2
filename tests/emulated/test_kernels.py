"""The trainer's custom kernels, in Triton's interpreter and in its compiler. None of it runs on a GPU."""

import json

import pytest

from tests.support.hostgpu.runs import PYTHON
from tests.support.kernels.running import last_line

pytestmark = [pytest.mark.real, pytest.mark.timeout(1800), pytest.mark.filterwarnings("default")]
H200_SHARED_BYTES = 227 * 1024


def test_each_kernel_compiles_for_an_h200_once_for_all_token_counts(tmp_path):
    found = last_line(
        PYTHON, "tests.support.kernels.compiled", CUDA_VISIBLE_DEVICES="", TRITON_CACHE_DIR=str(tmp_path)
    )
    assert found["counts"] == [24] * 4
    # Attention's three kernels also come with offsets of 64 bits.
    assert len(found["shared_bytes"]) == 24 + 3
    assert max(size for _, size in found["shared_bytes"]) <= H200_SHARED_BYTES


@pytest.mark.usefixtures("gpus")
def test_the_kernels_give_the_plain_paths_gradients_in_each_layout(tmp_path):
    found = last_line(PYTHON, "tests.support.kernels.ranks", tmp_path)
    assert len(found) == 4
    for name, each in found.items():
        assert each["notes"] == []
        for errors in each["errors"]:  # by rank
            assert all(error < 0.05 for error in errors.values()), (name, errors)


@pytest.mark.usefixtures("gpus")
@pytest.mark.parametrize(
    ("words", "wanted"),
    [
        (["kernels"], "custom_ms"),
        (["gradients"], "ratio"),
        (["cp_attention"], "custom_ms"),
        (["one_rank", "moe"], "kept_gib"),
    ],
)
def test_a_benchmark_of_the_kernels_runs(tmp_path, words, wanted):
    out = tmp_path / "results.json"
    row = last_line(PYTHON, f"benchmarks.gpu.trainer.{words[0]}", *words[1:], "--tiny", "--out", out)
    results = json.loads(out.read_text())
    assert (results["rows"][-1], results.get("notes", [])) == (row, [])
    assert row[wanted] >= 0
