"""The trainer in processes of its own against a plain PyTorch GRPO on transformers' model: the same losses,
gradients, log-probs and weights under every layout; checkpoints that change it; weights sent; clean ends.
"""

import asyncio
import dataclasses
import math
import threading
from datetime import timedelta
from pathlib import Path

import numpy as np
import pytest

from executor.cli.main import main
from executor.monitoring.models import FinalCheck
from executor.system.launchers.guard import descendants
from executor.system.launchers.network import reserve_port
from executor.testing.tiny_model import make_tiny_model
from executor.trainer.batch import TrainBatch
from executor.trainer.buckets import buckets
from executor.trainer.client import TrainerClient, weights_folder
from executor.trainer.models.shape import read_shape
from executor.trainer.processes import TrainerProcesses
from libra.core.errors import UserError
from tests.support.fake_run import this_machine
from tests.support.plain_grpo import (
    Plain,
    assert_close_weights,
    assert_equal_tensors,
    assert_same_figures,
    batch_of,
    config_of,
)

pytestmark = [pytest.mark.real, pytest.mark.timeout(900), pytest.mark.filterwarnings("default")]

NUM_STEPS = 3
SECRET = "for-the-driver-only"
BUCKET_BYTES = 50_000


def assert_same_logprobs(found, batch, plain):
    gaps = np.concatenate(
        [np.abs(f[1:] - plain.logprobs(s)) for f, s in zip(found, batch.samples, strict=True)]
    )
    assert all(f[0] == 0.0 for f in found)
    assert gaps.mean() <= 1e-5
    assert gaps.max() <= 1e-3


def assert_equal_bits(folder, model):
    from safetensors.numpy import load_file

    found, wanted = load_file(folder / "model.safetensors"), load_file(model / "model.safetensors")
    assert set(found) == set(wanted)
    for name, array in wanted.items():
        assert array.dtype == found[name].dtype
        assert np.array_equal(array.view(np.uint32), found[name].view(np.uint32)), name


def read(folder):
    from safetensors.torch import load_file

    return load_file(folder / "model.safetensors")


def alive(process):
    """Whether it runs; one that nobody has collected yet does not."""
    try:
        return Path(f"/proc/{process}/stat").read_text().rsplit(")", 1)[1].split()[0] != "Z"
    except OSError:
        return False


async def running(config, model, folder, use, **more):
    """Start a trainer, hand its client and processes to `use`, and end it."""
    nodes = {this_machine(): config.model_gpus * config.train_dp_size}
    processes = await TrainerProcesses.start(
        config, model, folder, nodes, timeout_s=300.0, secret=SECRET, writable=[folder], **more
    )
    try:
        async with TrainerClient(processes.base_url, processes.died, secret=SECRET) as client:
            assert await client.wait_ready(300.0) == more.get("start_version", 0)
            return await use(client, processes)
    finally:
        members = [pid for rank in processes.ranks for pid in (rank.pid, *descendants(rank.pid))]
        await processes.stop()
        assert not any(map(alive, members))


def join(port):
    """What an engine's worker does: join the trainer's group as rank 1."""
    import torch.distributed as dist

    store = dist.TCPStore(
        "127.0.0.1", port, 2, is_master=False, timeout=timedelta(seconds=60), wait_for_workers=False
    )
    prefix = dist.PrefixStore(f"tcp://127.0.0.1:{port}", store)
    group = dist.ProcessGroupGloo(prefix, 1, 2, timedelta(seconds=60))
    group._set_sequence_number_for_group()
    return group


def receive(port, info, out):
    import torch
    import torch.distributed as dist

    group, options = join(port), dist.BroadcastOptions()
    options.rootRank = options.rootTensor = 0
    for bucket in buckets(info, lambda row: 4 * math.prod(row[2]), BUCKET_BYTES):
        sizes = [math.prod(shape) for _, _, shape in bucket]
        packed = torch.empty(4 * sum(sizes), dtype=torch.uint8)
        group.broadcast([packed], options).wait()
        for (name, _, shape), part in zip(bucket, packed.view(torch.float32).split(sizes), strict=True):
            out[name] = part.view(shape)


async def assert_guarded(client, processes, mine, out):
    """Only the driver commands the trainer, and not even the driver can have it replace somebody's folder."""
    from executor.trainer.loop.server import COLLECTIVE

    for key in ("", SECRET[:-1]):
        async with TrainerClient(processes.base_url, secret=key) as stranger:
            await stranger.wait_ready(60.0)
            for name in (*COLLECTIVE, "init_direct", "finish_save"):
                with pytest.raises(UserError, match="lacks this run's secret"):
                    await stranger._call(name, {})
    (mine / "notes.txt").write_text("mine")
    (out / "link").symlink_to(mine)
    for target in (mine, out / "link", out / ".." / mine.name, out):
        with pytest.raises(UserError, match="is not a folder for it to write"):
            await client._call("save", {"folder": str(target)})
    with pytest.raises(UserError, match="is not a folder for it to write"):
        await client.publish(6, "disk", mine)
    assert [path.name for path in mine.iterdir()] == ["notes.txt"]
    assert not any(SECRET in path.read_text() for path in out.glob("trainer_*"))


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    root = tmp_path_factory.mktemp("models")
    make_tiny_model(root / "untied", seed=1)
    make_tiny_model(root / "tied", seed=2, tied=True)
    make_tiny_model(root / "moe", seed=3, num_experts=4)
    return root


@pytest.fixture(scope="module")
def plain_steps(models):
    """Figures of three plain steps on the untied model, and its weights after them."""
    plain = Plain(models / "untied", config_of().grpo)
    plain.figures = [plain.step(batch_of(v)) for v in range(1, NUM_STEPS + 1)]
    return plain


@pytest.fixture(scope="module")
def tp2_checkpoint(models, plain_steps, tmp_path_factory):
    """A run at TP 2: everything that a driver asks of a trainer, once. Its checkpoint after step 2."""
    out, model = tmp_path_factory.mktemp("tp2"), models / "untied"

    from executor.trainer.checkpoint_reader import read_weights

    async def use(client, processes):
        await client.publish(0, "disk", out)
        assert_equal_bits(weights_folder(out, 0), model)  # there and back, split over two ranks
        assert (weights_folder(out, 0) / "tokenizer.json").read_text() == (
            model / "tokenizer.json"
        ).read_text()

        for version in (1, 2):
            result = await client.step(batch_of(version), version)
            assert_same_figures(result, plain_steps.figures[version - 1])
            assert (result.version, result.num_trajectories, result.num_zero_variance_groups) == (
                version,
                8,
                1,
            )
        await client.save(out / "checkpoint")
        with pytest.raises(UserError, match="step to version 7 asked for at version 2"):
            await client.step(batch_of(3), 7)
        assert_same_figures(await client.step(batch_of(3), 3), plain_steps.figures[2])
        assert_same_logprobs(await client.logprobs(batch_of(9).samples), batch_of(9), plain_steps)

        await client.publish(3, "final", out)
        scores = await client.score_written(weights_folder(out, 3), batch_of(9).samples)
        assert FinalCheck.of(scores, "float32").gain_kept == pytest.approx(1, abs=1e-3)
        await client.publish(3, "direct")
        info = await client.weight_info()
        port = reserve_port("127.0.0.1")
        # The engine asks for version 3 after training has moved on.
        still = tuple(dataclasses.replace(s, reward=1.0) for s in batch_of(4).samples)
        idle = await client.step(TrainBatch(still), 4)
        assert (idle.num_trajectories, idle.num_zero_variance_groups, idle.grad_norm) == (0, 3, 0.0)
        assert not idle.updated
        await client.begin_save(out / "later")
        assert (await client.step(batch_of(5), 5)).updated
        await client.finish_save()
        assert_equal_tensors(read_weights(out / "later", read_shape(model)), read(weights_folder(out, 3)))
        received = {}
        engine = threading.Thread(target=receive, args=(port, info, received))
        engine.start()
        await client.init_direct(4, "127.0.0.1", port, 2, bucket_bytes=BUCKET_BYTES)
        sent = await client.push(4, 3)
        engine.join(60)
        assert sent == sum(tensor.nbytes for tensor in received.values())
        assert_equal_tensors(received, read(weights_folder(out, 3)))
        with pytest.raises(UserError, match="version 4 is not held, but 3"):
            await client.push(4, 4)

        # An engine that joins and then takes nothing costs its transfer, and not the trainer.
        port = reserve_port("127.0.0.1")
        silent = asyncio.create_task(asyncio.to_thread(join, port))
        await client.init_direct(5, "127.0.0.1", port, 2, timeout_s=5.0)
        with pytest.raises(UserError, match="sending version 3 to replica 5 failed"):
            await client.push(5, 3)
        await silent
        (out / "file").touch()
        with pytest.raises(UserError, match="the checkpoint cannot be written"):
            await client.save(out / "file" / "checkpoint")
        with pytest.raises(UserError, match="weights cannot be written"):
            await client.publish(5, "disk", out / "file")
        assert (await client.step(batch_of(6), 6)).updated
        await assert_guarded(client, processes, tmp_path_factory.mktemp("mine"), out)
        await client.stop()
        assert await asyncio.gather(*(rank.wait() for rank in processes.ranks)) == [0, 0]

    asyncio.run(running(config_of(tp=2, chunk=17), model, out, use))
    assert_close_weights(read(weights_folder(out, 3)), plain_steps.weights())
    return out / "checkpoint"


@pytest.mark.essential
def test_two_ways_of_tensor_parallelism_train_as_one_model_does(tp2_checkpoint):
    """The assertions are in the fixture, since the next test goes on from what it saved."""
    assert (tp2_checkpoint / "trainer.json").exists()


@pytest.mark.fresh_starts
def test_a_checkpoint_goes_on_under_another_layout_and_a_lost_rank_ends_all(
    models, plain_steps, tp2_checkpoint, tmp_path
):
    async def use(client, processes):
        assert_same_figures(await client.step(batch_of(3), 3), plain_steps.figures[2])
        await client.publish(3, "disk", tmp_path)
        assert_close_weights(read(weights_folder(tmp_path, 3)), plain_steps.weights())

        processes.ranks[1].kill()
        with pytest.raises(UserError, match=r"trainer rank [01] ended with status"):
            await client.step(batch_of(4), 4)
        async with asyncio.timeout(60):
            await asyncio.gather(*(rank.wait() for rank in processes.ranks))

    more = {"start_version": 2, "checkpoint": tp2_checkpoint}
    config = config_of(dp=2, recompute="selective", attention="unfused")
    asyncio.run(running(config, models / "untied", tmp_path, use, **more))


@pytest.mark.parametrize(
    ("name", "layout", "grpo"),
    [
        ("tied", {"pp": 2, "chunk": 17}, {"recompute_logprobs": False, "clip_high": 0.3}),
        ("moe", {}, {"loss_aggregation": "token_mean"}),
    ],
)
def test_tied_embeddings_over_a_pipeline_and_a_mixture_of_experts(models, tmp_path, name, layout, grpo):
    config = config_of(**layout, **grpo)
    plain = Plain(models / name, config.grpo)
    batches = {version: batch_of(version) for version in (1, 2)}
    wanted = {version: plain.step(batch) for version, batch in batches.items()}
    if not config.grpo.recompute_logprobs:
        assert wanted[1]["clip_fraction"] > 0.1  # the clip is at work

    async def use(client, processes):
        await client.publish(0, "disk", tmp_path)
        assert_equal_bits(weights_folder(tmp_path, 0), models / name)
        for version, batch in batches.items():
            assert_same_figures(await client.step(batch, version), wanted[version])
        assert_same_logprobs(await client.logprobs(batch_of(9).samples), batch_of(9), plain)
        await client.publish(2, "disk", tmp_path)
        await client.save(tmp_path / "checkpoints" / "step-000002" / "trainer")
        # All stages' weights arrive through one group, whose only sender is rank 0.
        await client.publish(2, "direct")
        port, received = reserve_port("127.0.0.1"), {}
        engine = asyncio.create_task(asyncio.to_thread(receive, port, await client.weight_info(), received))
        await client.init_direct(0, "127.0.0.1", port, 2, bucket_bytes=BUCKET_BYTES)
        await client.push(0, 2)
        await engine
        written = read(weights_folder(tmp_path, 2))
        assert_equal_tensors({key: received[key] for key in written}, written)

    asyncio.run(running(config, models / name, tmp_path, use))
    assert main(["export", str(tmp_path), "--out", str(tmp_path / "exported")]) == 0
    assert_equal_bits(tmp_path / "exported", weights_folder(tmp_path, 2))
    if name == "tied":  # transformers holds experts in another form in memory; their log-probs were compared
        assert_close_weights(read(weights_folder(tmp_path, 2)), plain.weights(), tied=True)


def test_the_cpu_shim_changes_nothing_where_a_gpu_is(monkeypatch):
    import torch

    from executor.trainer.mcore import megatron_cpu

    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    before = dict(vars(torch.cuda))
    assert megatron_cpu.install() is False
    assert vars(torch.cuda) == before
    monkeypatch.undo()
    assert torch.zeros(1).type() == "torch.FloatTensor"  # no mode is entered
