"""An environment whose reward hangs once, and runs whose disk fills up: `python -m tests.support.troubles DISK N`."""

import asyncio
import gc
import json
import shutil
import sys
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

from executor.runtime.supervisor import Supervisor
from executor.storage.checkpoints import version_reached
from executor.storage.run_folder import RunFolder
from executor.storage.run_state import RunState
from executor.tasks.environments.base import End, Observation, Task, TurnRules
from sim.runner.attempts import trained_trajectories
from tests.support import fake_run
from tests.support.kills import Remembering, weights_in

SETS = ("total_steps=8", "workload.max_prompts=16", "executor.checkpoint={interval_steps: 2, keep: 100}")
_MOST_PAGES = 28
"""Left free. The rest of the run needs more than 30."""


@dataclass(frozen=True)
class StuckConfig:
    pass


class Stuck:
    def __init__(self, config: StuckConfig):
        self.tasks, self.turn_rules, self.num_scores = [Task(0, "a")], TurnRules(), 0

    def reset(self, task, rng):
        return SimpleNamespace(first_prompt=Observation(text="a"), step=lambda *_: End(score=self.score))

    async def score(self):
        self.num_scores += 1
        if self.num_scores == 3:
            await asyncio.Event().wait()
        return 1.0


def _fill_up(disk: Path, left_bytes: int) -> dict:
    """In step 4, when the checkpoint of step 2 is complete, a file takes all of the disk but `left_bytes`."""
    root, ballast = disk / "job" / "run", disk / "ballast"

    class Filling(Remembering):
        async def step(self, batch, version):
            while version == 4 and not version_reached(root / "checkpoints"):
                await asyncio.sleep(0.01)
            if version == 4:
                ballast.write_bytes(bytes(shutil.disk_usage(disk).free - left_bytes))
            return await super().step(batch, version)

    async def attempt(on_backend):
        run = fake_run.FakeRun(plan, Filling(root=root), [], root=root)
        await fake_run._attempt(run, folder, None, None, lambda _: None, lambda run: on_backend(run.backend))
        return run.outcome

    plan = fake_run.plan_of(root.parent, *SETS)
    supervisor = Supervisor(
        root, lambda _: None, began_at=0, num_gpus=0, max_restarts=2, time_left_s=lambda: 1e9
    )
    with closing(
        RunFolder.open(root, plan.resolved.tree(), plan.resolved.policy_hashes(), fresh=False)
    ) as folder:
        ending = asyncio.run(supervisor.run(attempt, fake_run.this_machine(), RunState()))
    result = {"left": left_bytes, "status": ending.status, "why": ending.why}
    result["saved"] = version_reached(root / "checkpoints")
    ballast.unlink()
    fake_run.run_fake(root.parent, *SETS, trainer=Remembering(root=root))
    result["trained"] = sorted(weights_in(root / "checkpoints" / "step-000008"))
    result["recorded"] = sorted(trained_trajectories(root).trajectory_id)
    shutil.rmtree(root.parent)
    result["held_by_open_files"] = shutil.disk_usage(disk).used
    return result


if __name__ == "__main__":
    count = int(sys.argv[2])
    gc.disable()  # a file that only the collector closes would free its space during a later run
    for i in range(count):
        print(json.dumps(_fill_up(Path(sys.argv[1]), 4096 * (_MOST_PAGES * i // count))), flush=True)
