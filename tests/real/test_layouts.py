"""Every layout and optimizer switch on four real ranks, against one unpacked process of transformers."""

import functools
import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from executor.testing.tiny_model import make_tiny_model
from executor.trainer.batch import StepResult
from executor.trainer.checkpoint_metadata import read_facts
from executor.trainer.models.shape import read_shape
from tests.support.layouts import BFLOAT16, CASES, FLOAT32, GATHERED, NUM_RANKS, OWN_FILE
from tests.support.plain_grpo import (
    Plain,
    assert_close_weights,
    assert_equal_tensors,
    assert_same_figures,
    batch_of,
    make_routed_models,
)
from tests.support.stored import unpack, versions_with

pytestmark = [pytest.mark.real, pytest.mark.timeout(1800), pytest.mark.filterwarnings("default")]


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    root = tmp_path_factory.mktemp("layouts")
    make_tiny_model(root / "untied", seed=1)
    make_tiny_model(root / "tied", seed=2, tied=True)
    make_tiny_model(root / "moe", seed=3, num_experts=4)
    make_routed_models(root)
    for version in versions_with("trainer"):
        (root / "stored" / version).mkdir(parents=True)
        unpack(version, "trainer", root / "stored" / version)
    env = os.environ | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    command = [sys.executable, "-m", "tests.support.layouts", root, *CASES]
    # Linux shares the cores among sessions. In that of the tests, the ranks would starve beside other tests' engines.
    done = subprocess.run(
        command,
        cwd=Path(__file__).parents[2],
        env=env,
        capture_output=True,
        text=True,
        start_new_session=True,
    )
    assert done.returncode == 0, done.stdout + done.stderr[-6000:]
    return root


def found_in(root, name):
    import torch

    return torch.load(root / name / "found.pt")


def read(folder):
    from safetensors.torch import load_file

    return load_file(folder / "model.safetensors")


@functools.cache
def reference(folder, grpo, prompts=False):
    plain, routed = Plain(folder, grpo), folder.name.startswith("routed")
    plain.figures = [plain.step(batch_of(1, routed, prompts))]
    first = plain.gradients
    plain.figures += [plain.step(batch_of(version, routed, prompts)) for version in (2, 3, 4)]
    return plain, first


@pytest.mark.parametrize("name", FLOAT32)
def test_gradients_figures_and_weights_equal_those_of_one_unpacked_process(root, name):
    model, config, _ = CASES[name]
    found, (plain, gradients) = (
        found_in(root, name),
        reference(root / model, config.grpo, config.share_prompts),
    )
    assert not config.share_prompts or found["num_prompts"] * config.train_dp_size < 8  # trained trajectories
    for result, wanted in zip(found["results"], plain.figures, strict=True):
        assert_same_figures(StepResult(**result), wanted)
    assert [result["num_unusable_logprobs"] for result in found["results"]] == [0, 0, 4, 0]
    assert all((result["replayed_fraction"] > 0.6) == config.routing_replay for result in found["results"])
    if config.grpo.mini_batches > 1:
        assert found["results"][0]["clip_fraction"] > 0.02
    else:
        assert (found["results"][0]["clip_fraction"] > 0.02) == (config.grpo.loss in ("gspo", "cispo"))
        assert found["results"][0]["clip_fraction"] == 0 or not config.grpo.recompute_logprobs
        assert set(found["gradients"]) == set(gradients)
        for key, wanted in gradients.items():
            assert (found["gradients"][key] - wanted).norm() <= 2e-5 * wanted.norm(), key
    assert_close_weights(read(root / name / "trained"), plain.weights(), tied=model == "tied")
    for logprobs, sample in zip(found["logprobs"], batch_of(9, config.routing_replay).samples, strict=True):
        np.testing.assert_allclose(logprobs, [0, *plain.logprobs(sample)], atol=1e-4)


@pytest.mark.parametrize(
    ("name", "cause"),
    [
        ("raises", f"raised ValueError: too good ({OWN_FILE}:15)"),
        ("scalar", "returned shape [] for"),
        ("detached", "returned a loss without a gradient"),
        ("not_a_number", "gave a loss or gradient that is not finite"),
        ("infinite_gradient", "gave a loss or gradient that is not finite"),
    ],
)
def test_a_wrong_loss_is_named_before_a_weight_changes(root, name, cause):
    said, is_unchanged = found_in(root, "dp4-sharded")["wrong_losses"][name]
    assert said.startswith(f"executor.trainer.grpo.loss: {OWN_FILE}:{name} {cause}")
    assert is_unchanged


def test_missing_routes_and_those_of_another_model_are_refused(root):
    missing, layers, expert = found_in(root, "replay-pp2-ep2")["refusals"]
    assert missing.startswith("executor.trainer.routing_replay: true, but no trajectory has routed experts")
    assert layers.startswith("trajectory 100: its routed experts are 3 in each of 3 layers")
    assert "numbered up to 8, but the model takes 3 of 8 in each of 4" in expert


@pytest.mark.parametrize("name", CASES)
def test_export_is_exact_from_the_ranks_and_from_their_checkpoint(root, name):
    from executor.trainer.checkpoint_reader import read_weights

    found, model = found_in(root, name), root / CASES[name].model
    dtype = next(iter(found["start"].values())).dtype
    assert str(dtype) == f"torch.{CASES[name].config.dtype}"
    assert_equal_tensors(found["start"], {key: tensor.to(dtype) for key, tensor in read(model).items()})
    assert_equal_tensors(read_weights(root / name / "checkpoint", read_shape(model)), found["saved"])


@pytest.mark.parametrize("name", GATHERED)
def test_a_handover_gathers_the_exact_weights_within_half_a_bucket(root, name):
    for rank in found_in(root, name)["gathering"]:
        assert rank["is_exact"]
        assert rank["pieces"] <= 0.5 < 2 < rank["whole"]


@pytest.mark.parametrize("name", CASES)
def test_two_steps_after_a_resume_the_weights_are_those_of_an_undisturbed_run(root, name):
    resumed, undisturbed = found_in(root, name)["resumed"], read(root / name / "trained")
    if name in FLOAT32 and CASES[name].resumes:  # another layout adds up in another order
        assert_close_weights(resumed, undisturbed)
    else:
        assert_equal_tensors(resumed, undisturbed)


@pytest.mark.parametrize(
    ("name", "other"), [("sharded", "plain"), ("offloaded", "plain"), ("everything", "compact")]
)
def test_sharding_and_offloading_change_no_weight(root, name, other):
    assert_equal_tensors(read(root / name / "trained"), read(root / other / "trained"))
    # Rounding to bfloat16 hides most differences, but the norm that clips each update shows them.
    norms = [result["grad_norm"] for result in found_in(root, name)["results"]]
    wanted = [result["grad_norm"] for result in found_in(root, other)["results"]]
    assert norms == pytest.approx(wanted, rel=1e-12)


def test_compact_master_weights_lose_no_bit_and_round_only_ties_otherwise(root):
    import torch

    from executor.trainer.mcore.optimizer import Piece
    from executor.trainer.mcore.shards import Shard

    low_bits = torch.arange(2**16, dtype=torch.int32)
    masters = (torch.tensor([1.0, -1.0078125, 0.0, 3e-39]).view(torch.int32)[:, None] | low_bits).view(
        torch.float32
    )
    piece = Piece(Shard(torch.empty_like(masters, dtype=torch.bfloat16), None, "weight"), 0, len(masters))
    state = {"remainder": torch.empty_like(masters, dtype=torch.int16)}
    piece.set_master(masters, state)
    assert piece.master(state).equal(masters)
    assert (piece.weight != masters.bfloat16()).any(0).nonzero().tolist() == [[0x8000]]

    compact, plain = (
        torch.cat([t.ravel() for t in found_in(root, name)["first"].values()])
        for name in ("compact", "plain")
    )
    assert (compact != plain).float().mean() < 1e-4


@pytest.mark.parametrize("name", ["plain", "everything"])
def test_master_weights_start_beside_their_rounded_weights(root, name):
    assert found_in(root, name)["dithered"] > 0.99


def test_the_switches_move_and_shrink_the_state(root):
    by_case = {name: np.array(found_in(root, name)["state_bytes"]) for name in BFLOAT16}
    whole, nothing = by_case["plain"][0]
    sharded = 12 * read_shape(root / "moe").num_params / NUM_RANKS
    assert nothing == 0
    for name, on_device, on_host in (
        ("sharded", sharded, 0),
        ("offloaded", 0.4 * whole, 0.6 * whole),
        ("compact", whole * 10 / 12, 0),
        ("everything", 0, sharded * 10 / 12),
    ):
        np.testing.assert_allclose(by_case[name], [[on_device, on_host]] * NUM_RANKS, rtol=0.05, err_msg=name)


@pytest.mark.parametrize("version", versions_with("trainer"))
def test_a_stored_checkpoint_is_taken_up_whole_under_another_layout(root, version):
    """A tied MoE in bfloat16 after three steps, of which one had no signal.

    Commit 3cbee70 wrote `checkpoint-v2` with Megatron-Core 0.19.2, which leaves no `common.pt`.
    """
    import torch
    from torch.distributed import checkpoint

    def tensors(folder):
        entries = checkpoint.FileSystemReader(folder).read_metadata().state_dict_metadata
        found = {
            key: torch.empty(e.size, dtype=e.properties.dtype)
            for key, e in entries.items()
            if "_extra_state" not in key and not key.startswith("common_state/")
        }
        checkpoint.load(found, checkpoint_id=folder, no_dist=True)
        return found

    before, again = tensors(root / f"stored/{version}/checkpoint"), tensors(root / f"stored/{version}/again")
    assert len(before) == 4 * 11
    for key in before:
        if not key.startswith("optimizer."):  # compact master weights round a tie otherwise
            tie = (before[f"optimizer.state.fp32_param.{key}"].view(torch.int32) & 0xFFFF) == 0x8000
            again[key][tie] = before[key][tie]
    assert_equal_tensors(again, before)
    assert read_facts(root / f"stored/{version}/again")["adam_steps"] == 2
