"""The state that the mocks of one job share: their books, the faults to come, and the properties that broke."""

import contextlib
import random
import traceback
from collections import Counter
from contextvars import ContextVar
from functools import partial

from executor.tasks.tools.result import EnvironmentFailed
from tests.support.desk import StatusError
from tests.support.whole_system.books import Books
from tests.support.whole_system.faults import EPISODE_FAULT_RATE

_RETRY_S = 16
_LONGEST_OUTAGE_S = 160
HANG = "hang"
_ERRORS = [
    *(ConnectionRefusedError, ConnectionResetError, EnvironmentFailed, RuntimeError, TimeoutError, HANG),
    *(partial(StatusError, status) for status in (400, 401, 429, 500, 503)),
]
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
        met_outage: For each outage, the books of its attempt, and the trajectories whose tool calls it has failed.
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
        self._outage = None
        self.met_outage = []
        luck = random.Random(f"flaky {job.seed}")
        self._flaky = luck, luck.choice([0.01, 0.1, 0.25, 0.5]), luck.choice(_ERRORS)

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

    def begin_outage(self, now_s):
        """Take one service or all of them down. An outage does not outlast its attempt, whose clock it uses."""
        services = self.rng.choice([("start",), ("tool",), ("grader",), ("start", "tool", "grader")])
        until_s = now_s + self.rng.uniform(0, self.rng.choice([10, 60, _LONGEST_OUTAGE_S]))
        if not self.may_have_waited(now_s):
            self._outage = self.books, until_s, services, self.rng.choice(_ERRORS)
            self.met_outage.append((self.books, set()))

    def fault_of(self, service, now_s, *, is_beginning):
        """Return `HANG` for a call that begins, or the error of one that ends, if its service fails now."""
        books, until_s, services, error = self._outage or (None, 0, (), None)
        if books is self.books and now_s < until_s and service in services:
            fault, text = "outage", f"the {service} service is down"
        elif service == "grader" and "grader_is_flaky" in self.job.episode_faults:
            (luck, rate, error), fault, text = self._flaky, "grader_is_flaky", "the grader failed by chance"
            if (error is HANG) == is_beginning and luck.random() >= rate:
                return None
        else:
            return None
        if (error is HANG) != is_beginning:
            return None
        self.struck.add(fault)
        return HANG if error is HANG else error(text)

    def may_have_waited(self, since_s):
        """Return whether an outage, or the pause before the last retry, may have delayed a start since then."""
        return bool(self._outage) and self._outage[0] is self.books and since_s < self._outage[1] + _RETRY_S

    def strikes_episode(self, fault):
        """Return whether one of the job's episode faults strikes now."""
        strikes = fault in self.job.episode_faults and self.rng.random() < EPISODE_FAULT_RATE
        if strikes:
            self.happened.append(fault)
        return strikes
