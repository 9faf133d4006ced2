"""A Slurm job whose engines and trainer ranks are stand-ins, which the test steers."""

import json
from pathlib import Path

from libra.core import events as ev
from tests.support.fake_run import EXPERIMENT
from tests.support.slurm_runs import SlurmRun
from tests.support.stand_in import write_programs

STEPS, BATCH = 12, 8
SECRET = "hf_not_for_anybody"
SETS = (
    "hardware_config=A800",
    "executor.weight_sync.mode=disk",
    "executor.engines.endpoints=[]",
    "cluster={num_nodes: 3, gpus_per_node: 2}",  # a replica on node2, one on node3, trainer and driver on node1
    "heterogeneous_rollout.instances=[{tp: 2, count: 2}]",
    f"total_steps={STEPS}",
    f"workload.max_prompts={STEPS * 2}",
    "executor.checkpoint.interval_steps=2",
    "executor.metrics_period_s=0.5",
    "executor.engines.health_period_s=1",
    "policies.recovery.restart_delay_s=0.5",
)


class StandInRun(SlurmRun):
    """`begin` leaves it in train step 4, one step after a checkpoint."""

    def __init__(self, cluster, folder: Path, model: Path) -> None:
        super().__init__(cluster, folder / "run")
        self.control = folder / "control"
        python = write_programs(self.control)
        path = f"{self.control}:{cluster.env['PATH']}"
        self.env = {"LIBRA_STAND_IN": str(self.control), "PATH": path, "HF_TOKEN": SECRET}
        self.experiment = folder / "fake.yaml"
        self.experiment.write_text(EXPERIMENT)
        self.sets = [*SETS, f"executor.model_path={model}"]
        self.sets += [f"executor.engines.python={python}", f"executor.trainer_python={python}"]

    def queue(self, *sets: str) -> None:
        self.sets += sets
        self.submit(self.experiment, *self.sets, **self.env)

    def begin(self, *sets: str) -> None:
        self.allow(3)
        self.queue(*sets)
        self.until_in_step(4)

    def allow(self, step: int = STEPS) -> None:
        (self.control / "allow").write_text(str(step))

    def until_in_step(self, step: int) -> None:
        self.until((self.control / f"step-{step}").exists)
        (self.control / f"step-{step}").unlink()
        self.until(lambda: not any(self.out.glob("checkpoints/.*.partial")))  # written beside the step

    def programs(self, role: str = "") -> list[dict]:
        """That were ever started, the newest last."""
        paths = sorted(self.control.glob("*.json"), key=lambda path: path.stat().st_mtime_ns)
        found = [json.loads(path.read_text() or "{}") for path in paths]
        return [each for each in found if each and each["role"].startswith(role)]

    def busy_engine(self, up_to_step: int = STEPS - 1) -> dict:
        """One that has turns in flight, and keeps them until `let_go`."""
        for path in self.control.glob("held-*"):
            path.unlink()
        (self.control / "hold").touch()
        self.allow(up_to_step)
        self.until(lambda: any(map(self.holds_turns, self.programs())))
        return next(filter(self.holds_turns, self.programs()))

    def holds_turns(self, program: dict) -> bool:
        return (self.control / f"held-{program['node']}-{program['pid']}").exists()

    def signal(self, program: dict, number: int) -> None:
        self.cluster.signal(program["node"], program["pid"], number)

    def signal_driver(self, number: int) -> None:
        self.cluster.signal(self.state.host, self.state.pid, number)

    def let_go(self) -> None:
        (self.control / "hold").unlink()

    def assert_finishes(self, *, from_steps: list[int]) -> None:
        self.allow()
        self.assert_done(STEPS, BATCH, num_attempts=len(from_steps))
        assert [event.version for event in self.events(ev.RunStarted)] == from_steps
