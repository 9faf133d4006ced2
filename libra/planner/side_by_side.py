"""How much a set of replicas finishes in some time, where each works on many things side by side.

In Y seconds a replica of one degree finishes `max(0, Y - base) / work` of them: `base` passes whatever it does, and
each adds `work`. Many replicas finish the sum. `libra.planner.rates` says why trajectories follow this law.
"""

from dataclasses import dataclass

import numpy as np

from libra.workloads.table import Floats


@dataclass(frozen=True, slots=True, eq=False)
class SideBySide:
    """base_s, work_s: by degree, [d]. counts: replicas by degree, [n, d], in whole numbers or not."""

    base_s: Floats
    work_s: Floats

    def finished(self, seconds: float) -> Floats:
        """What one replica of each degree finishes in so many seconds, [d]."""
        return np.maximum(seconds - self.base_s, 0.0) / self.work_s

    def seconds(self, counts: Floats, num: Floats | float) -> Floats:
        """Until so many (a number, or [n, 1]) are finished, [n]; infinite without replicas."""
        speed, lost = self.running_sums(counts)
        with np.errstate(divide="ignore", invalid="ignore"):
            return np.where(speed > 0, (num + lost) / speed, np.inf).min(axis=1)

    def running_sums(self, counts: Floats) -> tuple[Floats, Floats]:
        """What is finished a second, and what base costs of it, by the degree of least base, the 2 least, ..., [n,
        d].

        Degrees whose base is longer than Y finish nothing. So those that do are some of least base, and of all such
        choices the right one is that which is finished first.
        """
        order = np.argsort(self.base_s, kind="stable")
        speed = counts[:, order] / self.work_s[order]
        return np.cumsum(speed, axis=1), np.cumsum(speed * self.base_s[order], axis=1)
