"""A policy that comes to skip every prompt, on real vLLM and Megatron: the run stops, saves, and resumes."""

import pytest

import executor
from executor.storage.checkpoints import version_reached
from tests.real.test_run import Command, assert_replays, attempts_of, model, steps_of

pytestmark = [pytest.mark.real, pytest.mark.timeout(1200), pytest.mark.filterwarnings("default")]

__all__ = ["model"]

POLICY = """
from libra import api
from tests.support.spinning import SkipsAll

class Mine(SkipsAll):
    from_step, heard = {from_step}, ()

    def state_dict(self):
        return {{"heard": self.heard if len(self.heard) < 8 else object()}}

    def load_state_dict(self, state):
        self.heard = state["heard"]

    def on_event(self, now, event, view):
        if isinstance(event, api.TrainStepFinished):
            self.heard += (event.version,)
            assert len(self.heard) == event.version
        return super().on_event(now, event, view)
"""


def test_a_run_that_skips_every_prompt_stops_with_a_checkpoint_and_resumes(tmp_path, model):
    file, out = tmp_path / "mine.py", tmp_path / "run"
    sets = (
        *("total_steps=8", "train_gpus=1", "executor.trainer.grpo.max_empty_batches=8"),
        *("max_head_offpolicyness=1", "executor.checkpoint.interval_steps=50"),
        f"policies.admission={{kind: '{file}:Mine', prefetch_trajectories: 8}}",
    )
    file.write_text(POLICY.format(from_step=1))
    run = Command("executor_cipher_cpu.yaml", model, out, *sets)
    assert run.end() == 1, run.text()
    run.assert_gone()
    assert "without a start: policy Mine" in run.text().splitlines()[-1]
    assert version_reached(out / "checkpoints") == len(steps_of(out)) > 1
    file.write_text(POLICY.format(from_step=100))
    run = Command("executor_cipher_cpu.yaml", model, out, *sets)
    assert run.end() == 0, run.text()
    assert [step["version"] for step in steps_of(out)] == list(range(1, 9))
    assert any("step 8 lacks a policy's state" in line for line in executor.reopen(out).warnings)
    assert (out / "final").is_dir()
    assert_replays(attempts_of(out)[-1])
