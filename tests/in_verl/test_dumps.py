"""The folder of a real verl run with validation, killed once and resumed, is read as the job that verl counted."""

import time

import numpy as np
import pytest

from libra.workloads.check import drain
from libra.workloads.turn_table import TurnTableSource, TurnTableWorkload
from tests.support.verl_cpu import jobs

pytestmark = [pytest.mark.real, pytest.mark.soak, pytest.mark.timeout(1500)]
SETTINGS = (
    "trainer.rollout_data_dir=dump/rollouts",
    "trainer.validation_data_dir=dump/validation",
    "trainer.default_local_dir=checkpoints",
    "trainer.val_before_train=true",
    "trainer.test_freq=2",
    "trainer.save_freq=2",
    "data.val_max_samples=4",
)


def test_steps_groups_and_rollouts_are_verl_s_own(model, tmp_path):
    command = jobs.command(tmp_path, model, *SETTINGS)
    with jobs.started(command, tmp_path, "first.log") as process:
        while "step:3 - " not in (tmp_path / "first.log").read_text():
            assert process.poll() is None, (tmp_path / "first.log").read_text()[-5000:]
            time.sleep(0.1)
    with jobs.started(command, tmp_path, "second.log") as process:
        assert process.wait() == 0, (tmp_path / "second.log").read_text()[-5000:]
    logged = jobs.logged_steps((tmp_path / "first.log").read_text() + (tmp_path / "second.log").read_text())
    logged = logged.dropna(subset="response_length/mean")
    assert logged["step"].tolist() == [1, 2, 3, 3, 4, 5]
    assert len(list((tmp_path / "dump/validation").iterdir())) >= 3

    workload = TurnTableWorkload(path="dump", tokenizer=str(model), order="file")
    source = TurnTableSource(workload, seed=0, n_samples=jobs.GROUP_SIZE, base_dir=tmp_path, trained_groups=1)
    (chunk,) = drain(source)
    batch = jobs.NUM_PROMPTS * jobs.GROUP_SIZE
    assert (source.step_size(), len(chunk.reward)) == (batch, 5 * batch)
    assert len(set(chunk.group_id)) == 5 * jobs.NUM_PROMPTS
    rewards = np.reshape(chunk.reward, (5, batch)).mean(axis=1)
    counted = logged.drop_duplicates("step", keep="last")
    assert rewards == pytest.approx(counted["critic/score/mean"].to_numpy(), rel=1e-4)
