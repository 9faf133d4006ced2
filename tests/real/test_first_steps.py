"""The trainer's warm-up and its first checkpoint on four real ranks of each backend, and the note on slow kernels."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from executor.trainer.models.fast_kernels import missing_kernels
from tests.support.first_steps import CASES
from tests.support.layouts import NUM_RANKS

pytestmark = [pytest.mark.real, pytest.mark.timeout(900), pytest.mark.filterwarnings("default")]

each_case = pytest.mark.parametrize("name", CASES)


@pytest.fixture(scope="module")
def found(tmp_path_factory):
    root, names = tmp_path_factory.mktemp("first"), list(CASES)
    env = os.environ | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    command = [sys.executable, "-m", "tests.support.first_steps", root, *names]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], env=env, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr[-6000:]
    return {
        n: [json.loads((root / f"{n}-{rank}.json").read_text()) for rank in range(NUM_RANKS)] for n in names
    }


@each_case
def test_the_warm_up_opens_every_group_that_steps_and_handovers_use(found, name):
    for own in found[name]:
        assert own["used"]
        assert set(own["used"]) <= set(own["warmed"])


@each_case
def test_the_warm_up_changes_no_bit_of_a_new_or_a_resumed_run(found, name):
    assert all(own["same_weights"] and own["same_random_state"] for own in found[name])


@each_case
def test_a_checkpoint_is_written_without_a_second_copy(found, name):
    """Only the gates and ups of Megatron's experts are not contiguous, and those are copied a layer at a time."""
    assert max(own["copied_share"] for own in found[name]) <= (0.25 if CASES[name].model == "moe" else 0)


@pytest.mark.parametrize(
    ("config", "packages"),
    [
        (
            {"model_type": "qwen3_5", "text_config": {"model_type": "qwen3_5_text"}},
            "causal-conv1d flash-linear-attention",
        ),
        ({"model_type": "nemotron_h"}, "causal-conv1d mamba-ssm"),
        ({"model_type": "gemma3_text"}, ""),
        ({"model_type": "with_code_of_its_own"}, ""),
    ],
)
def test_missing_kernels_are_named_by_their_packages(tmp_path, config, packages):
    (tmp_path / "config.json").write_text(json.dumps(config))
    assert [note.partition("pip install ")[2] for note in missing_kernels(tmp_path)] == [packages] * bool(
        packages
    )


def test_a_kernel_package_counts_only_if_it_imports(tmp_path, monkeypatch):
    (tmp_path / "config.json").write_text('{"model_type": "qwen3_next"}')
    (tmp_path / "causal_conv1d.py").write_text("raise OSError('undefined symbol')")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(sys.modules, "fla", sys)
    assert missing_kernels(tmp_path)[0].endswith("pip install causal-conv1d")
