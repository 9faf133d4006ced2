"""Episodes a second in real Apptainer on four hosts, beside one host.

    sudo .venv/bin/python -m benchmarks.execution.containers [--gate]

Each episode starts a container, runs one sleeping command, and is graded. The hosts are those of the test cluster
(`tests/real/slurm/hosts.py`). They share one machine's cores, so the command sleeps and every host gets the same
number of slots. This measures how the slots are used, and not real hosts' cores or a shared disk.
"""

import argparse
import asyncio
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import numpy as np

from executor.system.launchers.allocation import current_allocation
from executor.system.launchers.slurm import StepSettings, slurm_launcher
from executor.tasks.environments.base import End, ToolCall
from executor.tasks.environments.registry import find_environment
from libra.config.executor.block import EnginesConfig
from libra.system.slurm.config import SlurmConfig
from tests.real.slurm.hosts import LOGIN, why_unavailable
from tests.support.apptainer import REPAIR
from tests.support.container_job import hosts_with_apptainer

_SLOTS: Final = 2
_EPISODES: Final = 16
_GOAL: Final = 3.0


async def episodes_per_s(data: str, sleep_s: float) -> float:
    """Play the episodes on all nodes of the allocation that this runs in. The servers' start is part of the time."""
    task = {"kind": "r2e_gym", "backend": "apptainer", "data_path": data, "all_nodes": True}
    task |= {"slots_per_node": _SLOTS, "bare_command": f"sleep {sleep_s}; {REPAIR}", "max_turns": 1}
    entry = find_environment(task)
    environment, allocation = entry.environment(entry.config), current_allocation({})
    assert allocation is not None

    async def play(group: int) -> float:
        episode = environment.reset(environment.tasks[group], np.random.default_rng(group))
        call: ToolCall = episode.step("go", ())
        end: End = episode.observe(await call.call())
        return await end.final_reward()

    with tempfile.TemporaryDirectory() as logs:
        settings = StepSettings(SlurmConfig(), "bench-", EnginesConfig().ports, Path(logs), 60.0, print)
        async with slurm_launcher(allocation, (), settings) as launcher:
            environment.use_launcher(launcher)
            begun_s = time.monotonic()
            rewards = await asyncio.gather(*map(play, range(_EPISODES)))
            elapsed_s = time.monotonic() - begun_s
            await environment.close()
    if set(rewards) != {1.0}:
        raise RuntimeError(f"the right repair earned {rewards}")
    return _EPISODES / elapsed_s


def main(argv: Sequence[str] | None = None) -> int:
    """Print both rates and their ratio."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--sleep", type=float, default=20.0, help="seconds of each command (default: 20)")
    parser.add_argument("--gate", action="store_true", help=f"fail below a ratio of {_GOAL:g}")
    parser.add_argument("--in-job", metavar="DATA", help=argparse.SUPPRESS)
    args = parser.parse_args(argv)
    if args.in_job:
        print(asyncio.run(episodes_per_s(args.in_job, args.sleep)))
        return 0
    if reason := why_unavailable():
        print(f"skipped: {reason}")
        return 0
    rates: dict[int, float] = {}
    with hosts_with_apptainer() as hosts:
        own = (sys.executable, "-m", "benchmarks.execution.containers", "--sleep", args.sleep)
        for count in (1, 4):
            done = hosts.run(
                LOGIN, "salloc", "-Q", f"--nodes={count}", *own, "--in-job", hosts.shared / "tasks.jsonl"
            )
            if done.returncode:
                sys.exit(done.stderr)
            rates[count] = float(done.stdout.split()[-1])
            print(f"{count} x {_SLOTS} slots: {rates[count]:.3f} episodes/s", flush=True)
    print(f"four hosts over one: {rates[4] / rates[1]:.2f}")
    return int(args.gate and rates[4] < _GOAL * rates[1])


if __name__ == "__main__":
    sys.exit(main())
