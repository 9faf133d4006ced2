"""The trainer's port and the published weights: what is told when, what is kept, and what is never pretended."""

import asyncio
import dataclasses
import threading
from types import SimpleNamespace

import pytest

from executor.backend.trainer import RealTrainer, TrainerHooks, _agent_calls
from executor.backend.weights import PublishedWeights
from executor.engines.http.client import ModelInfo
from executor.engines.launch import ReplicaPlan
from executor.engines.replica import VersionBringer
from executor.engines.weights import BroadcastUpdate, DiskUpdate
from executor.storage.checkpoints import Progress
from executor.tasks.episodes import Episode, EpisodeStore, TurnTokens
from executor.tasks.outcomes import Report
from executor.trainer.client import weights_folder
from libra.config.executor.block import SamplingConfig
from libra.core import actions as act
from libra.core import events as ev
from libra.core.errors import UserError
from libra.core.ids import ActionId, FailureKind
from tests.support.fake_run import FakeTrainer, this_machine
from tests.support.virtual_time import VirtualLoop


class Port:
    """`RealTrainer` with two groups of two finished trajectories, on a loop whose time jumps. `told`: in order."""

    def __init__(self, *, max_empty_batches=2, publish=None, **fake) -> None:
        self.loop = VirtualLoop()
        self.told, self.errors, self.rows = [], [], []
        self.store = EpisodeStore(SamplingConfig(), max_model_len=50, seed=0, stop_token_ids=())
        for number in range(8):
            self.add(number)
        self.progress = Progress()
        self.trainer = FakeTrainer(step_s=2.0, **fake)

        async def checkpoint():
            self.told.append(("checkpoint", self.progress.version, self.progress.watermark))
            await asyncio.sleep(1.0)

        async def published(version):
            await asyncio.sleep(1.0)

        self.port = RealTrainer(
            self.trainer,
            self.store,
            self.progress,
            SimpleNamespace(now_s=self.loop.time),
            self.told.append,
            self._spawn,
            TrainerHooks(checkpoint, self.rows.append),
            publish or published,
            max_empty_batches=max_empty_batches,
        )

    def add(self, number, finished=True):
        episode = Episode(number, number // 2, number % 2, "task")
        if finished:
            episode.settle(Report(number / 10), None)
        episode.extend_prompt((1, 2, 3))
        episode.extend_generated(TurnTokens([4] * (1 + number), [-1.0] * (1 + number), [0] * (1 + number)))
        self.store.add(episode)

    def _spawn(self, work, name):
        task = self.loop.create_task(work, name=name)
        task.add_done_callback(
            lambda done: self.errors.append(done.exception()) if done.exception() else None
        )

    def step(self, *groups, number=0):
        self.port.start_step(ActionId(number), act.StartTrainStep(groups, 2 * len(groups), 20, ""))
        self.loop.run_until_complete(asyncio.sleep(10.0))

    def publish(self, version=1):
        self.port.publish(ActionId(9), act.PublishWeights(version, ""))
        self.loop.run_until_complete(asyncio.sleep(10.0))


@pytest.fixture
def make():
    made = []

    def port(**settings):
        made.append(Port(**settings))
        return made[-1]

    yield port
    for each in made:
        each.loop.close()


def test_a_checkpoint_is_written_before_anybody_hears_of_the_step(make):
    port = make()
    port.step(0, 1)
    assert port.told == [
        ("checkpoint", 1, 2),
        ev.TrainStepFinished(0, 1, 4, 4 * 3 + 1 + 2 + 3 + 4, 0.0, 3.0),
    ]
    assert (port.progress.version, port.progress.watermark) == (1, 2)
    assert port.store.group(0) == port.store.group(1) == []
    (row,) = port.rows
    assert (row.version, row.prompts, row.num_groups, row.num_trajectories) == (1, [0, 1], 2, 4)
    assert (row.reward_mean, row.output_tokens_mean, row.staleness_mean) == (pytest.approx(0.15), 2.5, 0.0)
    assert (row.started_s, row.finished_s) == (0.0, 2.0)
    assert row.figures["version"] == 1


def test_only_what_has_finished_is_trained_on(make):
    port = make()
    port.store.remove(1)
    port.step(0)
    assert [s.trajectory_id for s in port.trainer.batches[1].samples] == [0]
    assert port.told[-1].num_trajectories == 1


def test_a_step_that_fails_changes_nothing(make):
    port = make(fail_at=1)
    port.step(0)
    assert [str(error) for error in port.errors] == ["trainer: step failed: out of luck"]
    assert port.told == []
    assert (port.progress, len(port.store.group(0))) == (Progress(), 2)


def test_batches_without_signal_are_borne_so_many_times(make):
    port = make(signal=False)
    port.step(0)
    assert not port.errors
    port.trainer.signal = True
    port.step(1)
    port.trainer.signal = False
    port.step(2)
    assert port.port.empty_batches.error is None
    port.step(3)
    assert "2 train steps in a row had nothing to learn from" in str(port.port.empty_batches.error)
    port.add(8)
    port.step(4)  # It is not begun.
    assert [event.version for event in port.told if type(event) is ev.TrainStepFinished] == [1, 2, 3, 4]
    assert (port.progress.version, port.errors) == (4, [])


def test_a_publication_ends_with_the_version_or_its_cause(make):
    port = make()
    port.publish()
    assert port.told == [ev.WeightsPublished(9, 1, 0.0, 1.0)]

    async def refused(version):
        raise UserError("no space")

    port = make(publish=refused)
    port.publish()
    assert port.told == [ev.ActionFailed(9, FailureKind.ENGINE_ERROR, "no space")]


# -- published weights --------------------------------------------------------------------------------------


class Weights:
    """`PublishedWeights` over a stand-in trainer."""

    def __init__(self, folder, mode="disk", **settings) -> None:
        self.folder = folder / "weights"
        self.trainer = FakeTrainer()
        self.source = PublishedWeights(
            self.trainer, mode=mode, folder=self.folder, start_path=folder / "model", start_version=0,
            **{"keep_versions": 2, "num_probes": 0, **settings},
            vocab_size=300, tolerance=1e-3, master=this_machine(),
        )  # fmt: skip

    def publish(self, *versions):
        async def body():
            for version in versions:
                self.trainer.version = version
                await self.source.publish(version)

        asyncio.run(body())

    @property
    def names(self):
        for thread in threading.enumerate():
            if thread.name == "removal":
                thread.join()
        return sorted(path.name for path in self.folder.iterdir())


def test_engines_are_launched_from_weights_that_nobody_removes(tmp_path):
    weights = Weights(tmp_path)
    assert (weights.source.launch_from(), weights.source.published_version()) == (
        (str(tmp_path / "model"), 0),
        0,
    )
    weights.publish(1, 2, 3)
    assert (weights.source.launch_from(), weights.source.published_version()) == (
        (str(tmp_path / "model"), 0),
        3,
    )
    assert weights.names == ["v000002", "v000003"]


def test_what_an_engine_was_told_to_load_stays(tmp_path):
    weights = Weights(tmp_path, keep_versions=1)
    weights.publish(1)
    update = asyncio.run(weights.source.update(0, 1, tp=2))
    assert update == DiskUpdate(str(weights_folder(weights.folder, 1)))
    weights.publish(2, 3)
    assert weights.names == ["v000001", "v000003"]
    asyncio.run(weights.source.update(0, 3, tp=2))
    weights.publish(4)
    assert weights.names == ["v000003", "v000004"]
    with pytest.raises(UserError, match=r"weights version 2: .* is gone; raise weight_sync.keep_versions"):
        asyncio.run(weights.source.update(0, 2, tp=2))


def test_a_resumed_run_removes_what_came_after_its_checkpoint_and_not_its_own(tmp_path):
    Weights(tmp_path).publish(17, 18, 19)
    resumed = Weights(tmp_path)
    resumed.publish(10)
    assert resumed.names == ["v000010"]


def test_mode_none_publishes_what_a_resumed_run_begins_with(tmp_path):
    weights = Weights(tmp_path, "none")
    weights.publish(4)
    assert type(asyncio.run(weights.source.update(0, 4, tp=2))) is DiskUpdate


async def _step_when_free(weights):
    async with weights.source.turns.step(lambda: asyncio.sleep(0)):
        weights.trainer.calls.append("step")


def test_a_broadcast_is_not_overtaken_by_the_next_step(tmp_path):
    async def body():
        weights = Weights(tmp_path, "direct")
        weights.trainer.version = 1
        await weights.source.publish(1)
        update = await weights.source.update(0, 1, tp=2)
        assert type(update) is BroadcastUpdate
        assert (update.world_size, update.names, update.shapes) == (3, ("w",), ((2, 3),))
        step = asyncio.create_task(_step_when_free(weights))
        await asyncio.sleep(1.0)
        assert not step.done()
        await update.send()
        update.done()
        await step
        assert weights.trainer.calls[-2:] == ["push 0 1", "step"]

    _run(body())


@pytest.mark.parametrize("ending", ["failure", "cancel"])
def test_a_broadcast_that_came_to_nothing_holds_nobody_up(tmp_path, ending):
    async def body():
        weights = Weights(tmp_path, "direct")
        weights.trainer.version = 1
        await weights.source.publish(1)
        replica = SimpleNamespace(
            plan=ReplicaPlan(0, 2, 0, ()), load_weights=_refuse if ending == "failure" else _hang
        )
        loading = asyncio.create_task(VersionBringer(weights.source, 30.0, False)(replica, 1))
        await asyncio.sleep(1.0)
        step = asyncio.create_task(_step_when_free(weights))
        await asyncio.sleep(1.0)
        assert step.done() == (ending == "failure")
        loading.cancel()
        await asyncio.gather(loading, return_exceptions=True)
        await asyncio.wait_for(step, 0.001)

    _run(body())


def test_a_probe_is_of_the_version_that_was_loaded_also_when_a_newer_one_is_published(tmp_path):
    scores = {}

    class Client:
        num_ranks = 1

        async def model_info(self):
            return ModelInfo("model", 4096, None, self.num_ranks)

        async def score(self, tokens, dp_rank=0):
            return [each - dp_rank for each in scores["right"](tokens)]

    async def body():
        weights = Weights(tmp_path, num_probes=2)
        for version in (1, 2):
            weights.trainer.version = version
            weights.trainer.wrong_by = version / 10
            await weights.source.publish(version)
        scores["right"] = lambda tokens: [-(t % 8 + 1) / 1024 + 0.1 for t in tokens[1:]]
        await weights.source.verify(0, 1, Client())
        with pytest.raises(
            UserError, match=r"replica 0: serves other weights than version 2: .* up to 0\.1 "
        ):
            await weights.source.verify(0, 2, Client())
        with_ranks = Client()
        with_ranks.num_ranks = 2
        with pytest.raises(UserError, match="other weights than version 1: on attention rank 1,"):
            await weights.source.verify(0, 1, with_ranks)
        scores["right"] = lambda tokens: [float("nan")] * (len(tokens) - 1)
        with pytest.raises(UserError, match="up to nan"):
            await weights.source.verify(0, 1, Client())
        await weights.source.verify(0, 0, Client())  # nothing is known of what they began with

    _run(body())


async def _refuse(*args, **settings):
    raise UserError("nobody joined")


async def _hang(*args, **settings):
    await asyncio.Event().wait()


def _run(body) -> None:
    loop = VirtualLoop()
    try:
        loop.run_until_complete(body)
    finally:
        loop.close()


def test_unusable_engine_log_probs_are_reported(make, caplog):
    port = make()
    step = port.trainer.step

    async def with_unusable(batch, version):
        return dataclasses.replace(await step(batch, version), num_unusable_logprobs=3 * (version == 2))

    port.trainer.step = with_unusable
    port.step(0)
    port.step(1, number=1)
    assert [row.figures["num_unusable_logprobs"] for row in port.rows] == [0, 3]
    (line,) = caplog.messages
    assert line.startswith("warning: step 2: the engines gave no usable log-prob for 3 of 13 trained tokens")


def test_the_agent_calls_of_a_mixed_batch_count_only_the_agents_episodes():
    of_agent = SimpleNamespace(turns=[0, 1, 2], sequences=[0, 1], num_agent_retries=1)
    of_other_source = SimpleNamespace(turns=[0], sequences=[0], num_agent_retries=None)
    assert _agent_calls([of_agent, of_other_source]) == {"first": 1, "merged": 1, "forked": 1, "retried": 1}
