"""The state that the mocks of one job share: their books, the faults to come, and the properties that broke."""

import contextlib
import random
import traceback
from collections import Counter
from contextvars import ContextVar

from tests.support.whole_system.books import Books
from tests.support.whole_system.faults import EPISODE_FAULT_RATE

CURRENT = ContextVar("scene")
"""Libra builds the environment from its config, so that mock finds its scene here."""


class Scene:
    """One job while it is played.

    Attributes:
        attempts: The books of each attempt so far.
        broken: The details of each property that did not hold.
        happened: The faults that have been injected so far.
        struck: Those of the armed faults that a mock has had.
        is_killed: Whether the run has been killed. What the mocks see while it unwinds does not count.
        has_other_tasks: Whether an environment that is built now has its tasks in another order.
        on_tick: Called for each call of a mock.
    """

    def __init__(self, job):
        self.job = job
        self.rng = random.Random(job.seed)
        self.attempts = [Books()]
        self.broken = {}
        self.happened, self.struck = [], set()
        self.is_killed = self.has_other_tasks = False
        self.on_tick = lambda: None
        self.open_episodes = set()
        self._armed = Counter()

    @property
    def books(self):
        """The books of the current attempt."""
        return self.attempts[-1]

    def require(self, holds, otherwise, *details):
        """Note the broken property `otherwise`, unless `holds`."""
        if not holds and not self.is_killed:
            self.broken.setdefault(otherwise, " ".join(map(str, details)))

    def require_close(self, found, expected, what, *details):
        """Require that a figure of Libra equals the one in the books, but for rounding."""
        self.require(
            abs(found - expected) < 1e-4, f"{what} is wrong", found, "instead of", expected, *details
        )

    @contextlib.contextmanager
    def must_not_raise(self, doing):
        try:
            yield
        except Exception as error:
            self.broken.setdefault(f"{doing} raises {type(error).__name__}", traceback.format_exc())

    def arm(self, fault):
        """Make the next mock that can have this fault have it."""
        self._armed[fault] += 1

    def strikes(self, fault):
        """Return whether a fault that was armed strikes now."""
        is_armed = self._armed[fault] > 0
        self._armed[fault] -= is_armed
        if is_armed and not self.is_killed:
            self.struck.add(fault)
        return is_armed

    def strikes_episode(self, fault):
        """Return whether one of the job's episode faults strikes now."""
        strikes = fault in self.job.episode_faults and self.rng.random() < EPISODE_FAULT_RATE
        if strikes:
            self.happened.append(fault)
        return strikes
