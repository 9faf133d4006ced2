"""Requeues, skips, drops in flight, token limits, prompt columns and saved state, on real vLLM and Megatron."""

import pytest

from libra.policies.base import STATE_FILE
from libra.record.reader import Run
from libra.workloads.synthetic import PresetWorkload, SyntheticSource
from tests.real.test_run import Command, assert_replays, attempts_of, model
from tests.support.acting import check_actions, check_chunks

pytestmark = [pytest.mark.real, pytest.mark.timeout(900), pytest.mark.filterwarnings("default")]

__all__ = ["model"]

WORKLOAD = {
    "kind": "preset",
    "preset": "dapo_math",
    "num_prompts": 24,
    "length_scale": 0.006,
    "max_new_tokens": 60,
}
SETS = (
    *("executor.playback=true", f"workload={WORKLOAD}", "total_steps=8", "train_gpus=1"),
    *("batch_size=8", "n_samples=4", "max_concurrent_rollouts=16", "max_head_offpolicyness=8"),
    *("heterogeneous_rollout.max_model_len=2048", "executor.trainer.max_seq_length_tokens=2048"),
    *("executor.sampling.max_new_tokens=64", "executor.trainer.micro_batch_size=4"),
    "policies.admission={kind: 'tests.support.acting:Acts', column: difficulty, skip_above: 0.7}",
    "policies.admission.prefetch_trajectories=8",
    "heterogeneous_rollout.scheduling={scheduler_type: 'tests.support.acting:Chunks', max_tokens: 12}",
)


def test_every_action_works_on_real_engines(tmp_path, model):
    run = Command("executor_cipher_cpu.yaml", model, tmp_path / "run", *SETS)
    assert run.end() == 0, run.text()
    run.assert_gone()
    (attempt,) = attempts_of(run.out)
    assert_replays(attempt)
    record = Run.open(attempt)
    check_actions(record)
    check_chunks(record, 12)
    rows = record.trajectories
    assert (rows.place == "skipped").any()
    chunk = SyntheticSource(PresetWorkload(**WORKLOAD), seed=record.manifest["seed"], n_samples=4).chunk(0)
    for row in rows.query("place == 'trained' and trajectory_id < 96").itertuples():
        first, end = chunk.first_turn[row.trajectory_id : row.trajectory_id + 2]
        assert row.output_tokens == chunk.output_tokens[first:end].sum()
    assert b"has_acted" in (run.out / "checkpoints/step-000008" / STATE_FILE).read_bytes()
