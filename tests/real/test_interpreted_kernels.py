"""The trainer's custom kernels in Triton's interpreter. `tests/emulated/test_kernels.py` also compiles them."""

import shutil
import subprocess
import sys

import pytest

from tests.support.kernels.running import last_line

pytestmark = [pytest.mark.real, pytest.mark.installs, pytest.mark.timeout(900)]
TRITON = "triton==3.8.0"
"""The version that the Makefile's GPU packages bring."""


@pytest.fixture
def triton_folder(tmp_path):
    """Triton takes a GB, and the other tests need a CPU environment without it."""
    options = ("--quiet", "--no-deps", "--no-compile", "--target", tmp_path / "site")
    subprocess.run([sys.executable, "-m", "pip", "install", *options, TRITON], check=True)
    yield tmp_path / "site"
    shutil.rmtree(tmp_path / "site")


def test_each_kernel_equals_plain_torch_in_float32(triton_folder):
    variables = {"PYTHONPATH": str(triton_folder), "CUDA_VISIBLE_DEVICES": ""}
    errors = last_line(sys.executable, "tests.support.kernels.interpreted", **variables)
    assert len(errors) == 17
    assert {name: error for name, error in errors.items() if not error < 1e-5} == {}
