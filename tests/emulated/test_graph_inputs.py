"""No tensor that a captured graph may read moves or changes in a sleep and a sync of the same weights."""

import json
import os
import subprocess

import pytest

from executor.engines.command import find_vllm
from executor.startup.checks.submitting import engine_commands
from tests.support.hostgpu.runs import PYTHON, ROOT, plan_of, tiny_model
from tests.support.tiny_families import make_family

pytestmark = [pytest.mark.real, pytest.mark.timeout(1800), pytest.mark.filterwarnings("default")]

FP8 = "heterogeneous_rollout.engine.quantization=fp8"
CASES = {
    "dense": ("dense",),
    "dense in FP8": ("dense", FP8),
    "experts": ("experts",),
    "experts in FP8": ("experts", FP8),
    "latent attention": ("deepseek_v3",),
    "recurrent layers": ("qwen3_5",),
    "CUTLASS": ("experts", FP8, "executor.engines.extra_args=[--moe-backend, cutlass]"),
}


@pytest.fixture(scope="module")
def found(stand_in, tmp_path_factory):
    root = tmp_path_factory.mktemp("models")
    models = {"dense": tiny_model(root / "dense"), "experts": tiny_model(root / "experts", num_experts=16)}
    models |= {family: make_family(family, root / family) for family in ("deepseek_v3", "qwen3_5")}
    commands = {
        name: engine_commands(plan_of(models[model], *sets))[0] for name, (model, *sets) in CASES.items()
    }
    done = subprocess.run(
        [PYTHON, "-m", "tests.support.hostgpu.graph_inputs"],
        input=json.dumps({name: command.argv for name, command in commands.items()}),
        env=os.environ | commands["dense"].env | stand_in,
        cwd=ROOT,
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr[-5000:]
    return json.loads(done.stdout.splitlines()[-1])


@pytest.mark.parametrize("case", [each for each in CASES if each != "CUTLASS"])
def test_libras_engines_keep_every_tensor(found, case):
    assert found[case]["tensors"] > 15
    assert found[case]["lost"] == []


def test_the_strides_that_cutlass_experts_rebuild_are_found(found):
    assert bool(found["CUTLASS"]["lost"]) == find_vllm(PYTHON).is_before(0, 34)
    assert all("strides" in name for name in found["CUTLASS"]["lost"])
