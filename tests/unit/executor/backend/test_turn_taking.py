"""Train steps and direct weight transfers never overlap, and checkpoints are written beside the steps."""

import asyncio
import json

import pytest

from executor.backend.rounds import TrainerTurns
from executor.storage.checkpoints import Checkpoints, Progress
from libra.core.errors import UserError


async def settle():
    for _ in range(5):
        await asyncio.sleep(0)


def test_a_step_waits_for_transfers_and_a_late_transfer_goes_before_the_next_step():
    order = []

    async def work():
        turns, finish = TrainerTurns(), asyncio.Event()

        async def steps():
            for number in (1, 2):
                async with turns.step(settle):
                    order.append(f"step {number}")
                    await finish.wait()

        end = await turns.begin_transfer()
        stepping = asyncio.create_task(steps())
        for _ in range(3):
            await settle()
        order.append("transfer")
        end()
        while len(order) < 2:
            await settle()
        cancelled, late = (asyncio.create_task(turns.begin_transfer()) for _ in range(2))
        await settle()
        assert not late.done()
        cancelled.cancel()
        finish.set()
        end = await late
        for _ in range(3):
            await settle()
        order.append("late transfer")
        end()
        await asyncio.wait_for(stepping, 60)

    asyncio.run(work())
    assert order == ["transfer", "step 1", "late transfer", "step 2"]


class SlowTrainer:
    def __init__(self):
        self.written = asyncio.get_running_loop().create_future()

    async def begin_save(self, folder):
        folder.mkdir()

    async def finish_save(self):
        await self.written


def test_a_checkpoint_holds_the_progress_of_its_own_step_and_counts_only_once_it_is_written(tmp_path):
    checkpoints = Checkpoints(tmp_path, interval_steps=1, keep=1, last_step=9)

    async def work():
        progress, trainer = Progress(1, watermark=4), SlowTrainer()
        await checkpoints.begin(progress, trainer)
        progress.version = 2
        progress.finish([4, 5])
        assert checkpoints.latest() is None
        trainer.written.set_result(None)
        await checkpoints.finish()

        trainer = SlowTrainer()
        await checkpoints.begin(progress, trainer)
        trainer.written.set_exception(UserError("disk full"))
        with pytest.raises(UserError, match="disk full"):
            await checkpoints.finish()

    asyncio.run(work())
    stored = json.loads((checkpoints.latest() / "progress.json").read_text())
    assert (stored["version"], stored["watermark"]) == (1, 4)
