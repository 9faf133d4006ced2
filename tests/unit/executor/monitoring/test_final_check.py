"""What a run concludes from the scores of its written model, and what it leaves behind. No torch is needed."""

import asyncio
import json
from types import SimpleNamespace

import numpy as np
import pytest

from executor.monitoring.models import FinalCheck, keep_samples, kept_samples, write_final_model
from executor.trainer.client import weights_folder
from libra.core.errors import UserError
from tests.support.fake_run import FakeTrainer, run_fake

START, GAIN, NOISE = np.random.default_rng(0).normal(size=(3, 1000)) * [[1.0], [0.05], [0.02]]


def scores(share, lora):
    """With an adapter the merge is noisy, and without one the trainer."""
    found = {
        "start": START,
        "final": START + share * GAIN + lora * NOISE,
        "trainer": START + GAIN + NOISE[::-1],
    }
    return found | {"adapter": START + GAIN} if lora else found


def episode(prompt, output):
    sequence = SimpleNamespace(generated=[False] * prompt + [True] * output)
    return SimpleNamespace(tokens=list(range(prompt + output)), sequence=sequence)


@pytest.mark.parametrize("lora", [False, True])
@pytest.mark.parametrize("share", [0.24, 1.0])
def test_noise_does_not_bias_the_share(share, lora):
    check = FinalCheck.of(scores(share, lora), "bfloat16")
    assert abs(check.gain_kept - share) < 3 * check.gain_kept_stderr < 0.05
    assert check.loses_gain() == (share < 0.9)


@pytest.mark.parametrize("size", [0.0, 0.01])
def test_a_gain_below_the_trainers_noise_gets_no_share(size):
    found = {"start": START, "final": START + size * GAIN, "trainer": START + size * GAIN + NOISE}
    check = FinalCheck.of(found, "bfloat16")
    assert (check.gain_kept, check.error) == (None, "")
    assert "too small to measure" in check.described()


@pytest.mark.parametrize("name", ["final", "adapter"])
@pytest.mark.parametrize("wrong_by", [0.3, np.nan])
def test_a_model_or_adapter_that_differs_from_the_trainer_fails(name, wrong_by):
    found = scores(1.0, lora=True)
    assert (
        "differ from the trainer's" in FinalCheck.of(found | {name: found[name] + wrong_by}, "bfloat16").error
    )


def test_excerpts_are_bounded_and_keep_both_ends_of_a_prompt(tmp_path):
    keep_samples(tmp_path, [episode(5, 0), episode(5, 3), *[episode(9000, 9000)] * 20])
    short, *long = kept_samples(tmp_path)
    assert (short.tokens.tolist(), short.num_loss_tokens) == (list(range(8)), 3)
    assert len(long) == 7
    assert long[0].tokens.tolist() == [*range(128), *range(8744, 9128)]
    assert long[0].tokens[long[0].loss_mask].tolist() == list(range(9000, 9128))


def finish(root, *answers):
    """Write a LoRA run's final model, whose checks get these answers. Returns its lines and its modes."""
    modes, left = [], list(answers)

    async def publish(version, mode, folder):
        modes.append(mode)
        (weights_folder(folder, version) / "adapter").mkdir(parents=True)

    async def score(folder, samples):
        return left.pop(0)

    keep_samples(root, [episode(3, 3)])
    trainer = SimpleNamespace(publish=publish, score_written=score)
    return asyncio.run(write_final_model(trainer, 1, root, lora=True)), modes


@pytest.mark.parametrize(
    ("shares", "modes", "weights"),
    [([1.0], ["final"], "stochastic"), ([0.7, 1.0], ["final", "final_float32"], "merged")],
)
def test_a_merge_that_loses_the_gain_is_written_again_in_float32(tmp_path, shares, modes, weights):
    lines, asked = finish(tmp_path, *(scores(share, lora=True) for share in shares))
    record = json.loads((tmp_path / "final" / "check_results.json").read_text())
    assert (asked, record["weights"]) == (modes, weights)
    assert record["gain_kept"] == pytest.approx(1, abs=0.05)
    assert lines[0].startswith("warning") == (weights == "merged")


@pytest.mark.parametrize("answers", [[scores(0.5, lora=True)] * 2, [{"error": "transformers cannot run it"}]])
def test_a_failed_check_keeps_the_adapter_and_the_earlier_model(tmp_path, answers):
    (tmp_path / "final" / "earlier").mkdir(parents=True)
    with pytest.raises(UserError, match=r"final-rejected: is not the trained model: .* adapter/ are kept"):
        finish(tmp_path, *answers)
    assert (tmp_path / "final-rejected" / "adapter").is_dir()
    assert (tmp_path / "final" / "earlier").is_dir()


def test_a_check_that_cannot_run_is_reported(tmp_path):
    (line,), _ = finish(tmp_path, {"skipped": "no memory"})
    assert line.startswith("warning")
    assert line.endswith("was not checked: no memory")
    assert json.loads((tmp_path / "final" / "check_results.json").read_text())["skipped"] == "no memory"


def test_a_run_whose_check_failed_keeps_its_checkpoint_and_checks_again_without_a_step(tmp_path):
    failed = run_fake(tmp_path, trainer=FakeTrainer(kept=[0.5]))
    assert "is not the trained model" in str(failed.outcome.error)
    assert (failed.root / "checkpoints" / "step-000003").is_dir()
    assert not (failed.root / "final").exists()
    again = run_fake(tmp_path)
    assert (again.outcome.error, again.trainer.batches) == (None, {})
    assert any("it keeps 100% +/- 0% of the gain" in line for line in again.said)
    assert not (again.root / "final-rejected").exists()
