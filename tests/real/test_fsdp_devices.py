"""The FSDP backend's GPU code without a GPU: whole steps on meta tensors."""

import json
import os
import runpy
import subprocess
import sys
from pathlib import Path

import pytest

from libra.core.errors import UserError

pytestmark = [pytest.mark.real, pytest.mark.timeout(900), pytest.mark.filterwarnings("default")]

KERNELS = {
    "fsdp-colocated": "_flash_attention_backward",
    "fsdp-lora": "_grouped_mm",
    "fsdp-float32": "_scaled_dot_product_efficient_attention_backward",
    "fsdp-alone": "_flash_attention_backward",
}


@pytest.fixture(scope="module")
def found(tmp_path_factory):
    folder, models = tmp_path_factory.mktemp("meta"), tmp_path_factory.mktemp("models")
    env = os.environ | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "CUDA_VISIBLE_DEVICES": ""}
    command = [sys.executable, "-m", "tests.support.meta_fsdp", folder, models]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], env=env, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr[-6000:]
    return {path.stem: json.loads(path.read_text()) for path in folder.iterdir()}


@pytest.mark.parametrize("name", KERNELS)
def test_a_whole_step_stays_on_the_device(found, name):
    own = found[name]
    assert "error" not in own, own["error"]
    assert own["result"]["updated"]
    assert {KERNELS[name], "_fused_adamw_"} <= {*own["operators"]}
    assert ({"_allgather_base_", "_reduce_scatter_base_"} <= {*own["operators"]}) == (name != "fsdp-alone")
    offloads = name.endswith("colocated")
    # No layer makes the host wait for the device. The backend only moves the reference model.
    assert set(own["reads"]) == {"backend.py", "optimizer.py"}
    assert own["offloaded"] == [offloads]


def test_an_old_transformers_is_refused_in_one_line(monkeypatch):
    monkeypatch.setattr("importlib.metadata.version", lambda name: "5.9.0")
    with pytest.raises(UserError, match=r"has 5\.9\.0; pip install 'transformers>=5\.17'$"):
        runpy.run_path(str(Path(__file__).parents[2] / "executor/trainer/fsdp/__init__.py"))


def test_a_planted_host_tensor_is_found(found):
    assert "has tensors on two devices" in found["fsdp-planted"]["error"]
