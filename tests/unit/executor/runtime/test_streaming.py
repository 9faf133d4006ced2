"""Streamed training on stand-in engines: what the trainer is asked, on which ranks, and what a fault leaves."""

import asyncio
import json
from dataclasses import dataclass, field

import numpy as np
import pytest

from executor.startup.plan import lay_out
from executor.trainer.batch import Sample, Softmax, Streamed, TrainBatch, divisor_of, plan_step
from libra.config.schema import ClusterConfig
from libra.core.errors import UserError
from libra.core.ids import EndReason
from libra.cost.training.layout import TrainLayout
from sim.validation.replay import replay
from tests.support.fake_run import plan_of, run_fake
from tests.unit.executor.runtime.test_colocation import COLOCATED, SharingTrainer

ONE_BY_ONE = (
    "stream_training=true", "batch_size=12", "max_concurrent_rollouts=1", "max_head_offpolicyness=0",
    "executor.debug=true",
)  # fmt: skip


@dataclass
class WatchingTrainer(SharingTrainer):
    """pieces: version, groups, DP ranks and which engines slept, of each. dies_in: a step whose first piece fails."""

    pieces: list = field(default_factory=list)
    dies_in: int = 0

    async def accumulate(self, piece, version, dp_ranks=()):
        if version == self.dies_in:
            raise UserError("trainer: accumulate failed: out of luck")
        asleep = [len(server.discarded) == 2 for server in self.servers]
        self.pieces.append((version, {sample.group_id for sample in piece.samples}, dp_ranks, asleep))
        await super().accumulate(piece, version, dp_ranks)


def streamed_run(folder, *sets, trainer=None, **options):
    trainer = trainer or WatchingTrainer()
    return run_fake(folder, *sets, *ONE_BY_ONE, trainer=trainer, on_servers=trainer.servers.extend, **options)


def check_finished(run):
    assert (run.outcome.error, run.outcome.reason) == (None, EndReason.STEPS_DONE)
    assert len(set(run.prompts)) == 9
    assert replay(run.outcome.attempt).difference == ""
    assert run.trainer.pieces
    for version, groups, *_ in run.trainer.pieces:
        assert groups < {sample.group_id for sample in run.trainer.batches[version].samples}


def test_a_split_trainer_gets_groups_as_they_complete_and_then_the_whole_batch(tmp_path):
    run = streamed_run(tmp_path, "executor.weight_sync.mode=direct")
    check_finished(run)
    assert {(version, ranks) for version, _, ranks, _ in run.trainer.pieces} == {(1, ()), (2, ()), (3, ())}


def test_a_colocated_rank_accumulates_only_while_its_engine_sleeps(tmp_path):
    run = streamed_run(tmp_path, *COLOCATED, "executor.evaluation.interval_steps=1")
    check_finished(run)
    for _, _, ranks, asleep in run.trainer.pieces:
        assert asleep == [ranks == (0,), ranks == (1,)]
    assert run.trainer.asleep == [[True, True]] * 3
    assert [json.loads(line)["version"] for line in (run.root / "eval.jsonl").read_text().splitlines()] == [
        0,
        1,
        2,
        3,
    ]


def test_a_dedicated_engine_never_sleeps_and_gets_its_weights_by_broadcast(tmp_path):
    run = streamed_run(tmp_path, *COLOCATED, "train_gpus=1")
    check_finished(run)
    assert {(ranks, *asleep) for _, _, ranks, asleep in run.trainer.pieces} == {((), True, False)}
    assert "/sleep" not in run.servers[1].calls
    assert [call for call in run.trainer.calls if call.startswith("push")] == ["push 1 1", "push 1 2"]
    assert not list(run.root.glob("weights/v*"))


def test_a_trainer_that_dies_with_gradients_resumes_and_trains_on_each_prompt_once(tmp_path):
    assert "out of luck" in str(streamed_run(tmp_path, trainer=WatchingTrainer(dies_in=2)).outcome.error)
    run = streamed_run(tmp_path, trainer=WatchingTrainer(version=1))
    check_finished(run)
    assert sorted(run.prompts) == list(range(9))


def test_gradients_are_discarded_when_the_last_engine_awake_is_lost(tmp_path):
    def lose_it_once(run):
        accumulate = run.trainer.accumulate

        async def losing(piece, version, dp_ranks):
            await accumulate(piece, version, dp_ranks)
            if len(run.trainer.pieces) == 1:
                run.backend.engines.lose(1 - dp_ranks[0])
                await asyncio.sleep(0.02)

        run.trainer.accumulate = losing

    run = streamed_run(tmp_path, *COLOCATED, "policies.recovery.max_restarts=0", on_driver=lose_it_once)
    check_finished(run)
    assert run.trainer.pieces[1][:2] == (1, set())


@pytest.mark.parametrize(
    ("sets", "message"),
    [
        (["trainer.mini_batches=2"], "set mini_batches to 1"),
        (["colocate=true", "heterogeneous_rollout.instances=[{tp: 2}]"], "only while every replica sleeps"),
        (["colocate=true", "trainer.train_pp_size=2"], "only while every replica sleeps"),
    ],
)
def test_settings_under_which_streaming_would_differ_or_do_nothing_are_refused(tmp_path, sets, message):
    with pytest.raises(UserError, match=message):
        plan_of(tmp_path, "stream_training=true", *sets)


def test_the_trainer_shares_the_first_gpus_and_a_dedicated_engine_has_the_others():
    layout = lay_out(ClusterConfig(2, 4), TrainLayout(dp=4), [2, 1, 1, 4], on_gpus=True, colocate=True)
    assert (layout.train_gpus, layout.dedicated) == ((0, 4), (3,))
    assert layout.colocated_ranks == {0: range(2), 1: range(2, 3), 2: range(3, 4)}
    assert [(each.node_id, each.gpus) for each in layout.replicas][::3] == [(1, (0, 1)), (0, (0, 1, 2, 3))]


def batch_of(*groups, softmax=None):
    def sample(group, i):
        length = 3 + group + i
        return Sample(
            10 * group + i, group, np.ones(length, np.int32), np.arange(length) > 0, np.zeros(length), i
        )

    return TrainBatch(tuple(sample(group, i) for group in groups for i in range(3)), softmax or Softmax())


@pytest.mark.parametrize("aggregation", ["sequence_mean", "token_mean"])
def test_a_piece_has_the_advantages_and_weights_of_the_whole_batch_but_for_one_divisor(aggregation):
    piece, whole = (
        plan_step(batch, normalize_std=True, aggregation=aggregation, max_length_tokens=99)
        for batch in (batch_of(2), batch_of(2, 0, 1))
    )
    np.testing.assert_allclose(piece.advantages, whole.advantages[:3])
    scale = divisor_of(piece, aggregation) / divisor_of(whole, aggregation)
    np.testing.assert_allclose(piece.weights * scale, whole.weights[:3])


def test_accumulated_groups_count_only_for_a_batch_that_has_them_unchanged():
    streamed = Streamed()
    assert streamed.add(batch_of(1))
    assert not streamed.add(batch_of(1, 2))
    assert not streamed.add(batch_of(2, softmax=Softmax(0.5)))
    assert streamed.is_part_of(batch_of(0, 1, 2))
    assert not streamed.is_part_of(batch_of(0, 2))
    assert not streamed.is_part_of(TrainBatch(batch_of(0, 1).samples[:-1]))
    assert not streamed.is_part_of(batch_of(0, 1, softmax=Softmax(0.5)))
