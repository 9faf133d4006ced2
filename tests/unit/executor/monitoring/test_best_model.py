"""`checkpoint.keep_best` keeps the weights that evaluated best, although the trainer has moved on."""

import json

import pytest

from executor.monitoring import run_log
from executor.tasks.outcomes import Rewarded
from executor.trainer.client import weights_folder
from libra.core.errors import UserError
from tests.support.fake_run import FakeTrainer, plan_of, run_fake

KEEP = "executor.checkpoint.keep_best=true"
JOB = (KEEP, "executor.evaluation={interval_steps: 1, max_tasks: 2}", "max_head_offpolicyness=0")


class Stamping(FakeTrainer):
    """Writes into each model the version that it really has."""

    async def publish(self, version, mode, folder=None):
        await super().publish(version, mode, folder)
        if mode == "final":
            (weights_folder(folder, version) / "model.safetensors").write_text(str(self.version))


@pytest.fixture
def play(tmp_path, monkeypatch):
    """Runs to the last of these evaluation rewards, and returns the kept models as (step, weights, reward)."""
    add = run_log.RunLog.add_evaluation

    def run(rewards, *sets):
        def scripted(log, held_out, version, episodes, duration_s):
            for episode in episodes:
                episode.outcome = Rewarded(episode.ending, rewards[version])
            return add(log, held_out, version, episodes, duration_s)

        monkeypatch.setattr(run_log.RunLog, "add_evaluation", scripted)
        run = run_fake(tmp_path, *JOB, f"total_steps={len(rewards) - 1}", *sets, trainer=Stamping())
        assert run.outcome.error is None
        folder = run.root / "checkpoints"
        assert not (folder / ".candidates").exists()
        kept = sorted(folder.glob("best-*"))
        assert any(line.startswith("best model (step") and line.endswith(str(kept[-1])) for line in run.said)
        rows = [json.loads((path / "evaluation.json").read_text()) for path in kept]
        weights = [int((path / "model.safetensors").read_text()) for path in kept]
        return [(row["version"], own, row["reward_mean"]) for row, own in zip(rows, weights, strict=True)]

    return run


def test_the_peak_survives_a_collapse_and_resumes(play):
    rewards = [0.9, 0.2, 0.7, 0.7, 0.1]
    assert play(rewards) == [(2, 2, 0.7)]
    assert play([*rewards, 0.3]) == [(2, 2, 0.7)]
    assert play([*rewards, 0.3, 0.8]) == [(6, 6, 0.8)]
    # Rewards on other tasks cannot be compared with the earlier ones.
    other = "executor.evaluation.seed=1"
    assert play([*rewards, 0.3, 0.1, 0.2], other) == [(6, 6, 0.8), (7, 7, 0.2)]


def test_only_evaluated_steps_count_and_the_last_is_one(play):
    assert play([0, 0.9, 0.2, 0.3], "executor.evaluation.interval_steps=2") == [(3, 3, 0.3)]


def test_it_needs_evaluations(tmp_path):
    with pytest.raises(UserError, match="keep_best is true, but the run does not evaluate; set evaluation"):
        plan_of(tmp_path, KEEP)
