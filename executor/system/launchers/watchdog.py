"""A watchdog on every node that requeues a Slurm job if the node running its batch script fails.

`sbatch --no-kill` lets a job survive the loss of rollout nodes, but also of this batch node, which runs the
driver. Slurm 22.05 then removes that node, and the others sit idle until the time limit. The watchdog queries
Slurm only while the driver is silent, and acts only after Slurm has removed the node.
"""

import contextlib
import time
from typing import Final

from libra.core.errors import UserError
from libra.system.slurm.commands import ask

_PERIOD_S: Final = 5.0


class Watchdog:
    """Requeues the Slurm job if its batch node, which runs the driver, fails.

    Args:
        node: The node that this watchdog runs on.

    Attributes:
        heard: Set this to True on every message from the driver.
    """

    def __init__(self, job_id: str, batch_node: str, node: str) -> None:
        self.heard = True
        self._job_id, self._batch_node, self._node = job_id, batch_node, node
        self._num_seen_lost = 0

    def run(self) -> None:
        """Check the batch node periodically, forever."""
        while True:
            time.sleep(_PERIOD_S)
            with contextlib.suppress(UserError):  # The Slurm controller may also be temporarily unreachable.
                self.look()

    def look(self) -> None:
        """Check once whether Slurm has dropped the driver's node from the job, and if so requeue the job.

        A job that forbids requeuing is cancelled instead. Call this once per period: each node's watchdog
        waits a different number of checks before acting, so that the job is requeued only once. Raises
        UserError if a Slurm command fails.
        """
        heard, self.heard = self.heard, False
        nodes = [] if heard else self._running_on()
        if self._node not in nodes or self._batch_node in nodes:
            return
        self._num_seen_lost += 1
        if self._num_seen_lost > 2 * nodes.index(self._node):
            try:
                ask(["scontrol", "requeue", self._job_id])
            except UserError as error:
                if "disabled" not in str(error) or self._running_on() != nodes:
                    raise
                ask(["scancel", self._job_id])  # The job was submitted with --no-requeue.

    def _running_on(self) -> list[str]:
        listed = ask(["squeue", "--noheader", f"--jobs={self._job_id}", "--states=RUNNING", "--format=%N"])
        return ask(["scontrol", "show", "hostnames", listed]).split() if listed else []
