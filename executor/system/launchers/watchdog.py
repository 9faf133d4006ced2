"""Requeues a job that has lost its batch node. Each node's agent runs one.

`sbatch --no-kill` lets a job survive its rollout nodes, but then it survives its batch node too: Slurm 22.05
takes that out of the job, which keeps all other nodes until its time limit with nobody to use them. Slurm is
asked only while the driver is silent, and nothing is done before Slurm itself has given the node up.
"""

import contextlib
import time
from typing import Final

from libra.core.errors import UserError
from libra.system.slurm.commands import ask

_PERIOD_S: Final = 5.0


class Watchdog:
    """node: the one that it runs on. heard: set it whenever the driver speaks."""

    def __init__(self, job_id: str, batch_node: str, node: str) -> None:
        self.heard = True
        self._job_id, self._batch_node, self._node = job_id, batch_node, node
        self._num_seen_lost = 0

    def run(self) -> None:
        """Never returns."""
        while True:
            time.sleep(_PERIOD_S)
            with contextlib.suppress(UserError):  # Slurm's controller may be away for a while, too
                self.look()

    def look(self) -> None:
        """Once a period. Nodes take turns, so that the job is requeued once. Raises UserError."""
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
                ask(["scancel", self._job_id])  # submitted with --no-requeue

    def _running_on(self) -> list[str]:
        listed = ask(["squeue", "--noheader", f"--jobs={self._job_id}", "--states=RUNNING", "--format=%N"])
        return ask(["scontrol", "show", "hostnames", listed]).split() if listed else []
