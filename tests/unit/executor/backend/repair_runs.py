"""Runs of `r2e_gym` with `start_ahead`.

A driver's process imports this module, which is much faster than importing a test module.
"""

import asyncio
import json
import signal
from pathlib import Path

from libra.core.ids import EndReason
from tests.support.agents import call, speak
from tests.support.fake_run import STOP, FakeTrainer, plan_with, run_fake
from tests.support.fake_server import FakeConfig

ON = "start_ahead.enabled=true"


def repairs(folder, environment, *sets, limit_s=300, **options):
    """Even trajectories call a tool, and odd ones do not."""

    def answer(context, trajectory):
        return call("shell", command="true") if trajectory % 2 == 0 else "."

    sizes = ("heterogeneous_rollout.max_model_len=2048", "executor.trainer.max_seq_length_tokens=2048")
    sizes += (
        "executor.sampling.max_new_tokens=100",
        "batch_size=2",
        "n_samples=2",
        "max_concurrent_rollouts=2",
    )
    plan = plan_with(
        folder, {"kind": "r2e_gym", "chat": False, "max_turns": 1} | environment, ON, *sizes, *sets
    )
    return run_fake(
        folder, given=plan, fake=FakeConfig(max_model_len=2048), limit_s=limit_s,
        on_servers=lambda servers: [speak(server, answer, STOP) for server in servers], **options,
    )  # fmt: skip


def run_until_signalled(folder, environment):
    """The first train step never ends, so the second batch's sandboxes keep waiting."""

    async def report(run):
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, run.driver.stop, EndReason.INTERRUPTED)
        while not run.trainer.calls or run.backend.controller.view.num_pending > 1:
            await asyncio.sleep(0.01)
        print("waiting", flush=True)

    trainer = FakeTrainer(step_s=300)
    repairs(Path(folder), json.loads(environment), "max_head_offpolicyness=0", trainer=trainer, during=report)
