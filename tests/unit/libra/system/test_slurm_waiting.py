"""Waiting for a Slurm job, against a scripted controller and clock."""

from itertools import pairwise

import pytest

from libra.core.errors import UserError
from libra.system.slurm import jobs


class Controller:
    """Has one job, which ends at 2,000 s. It gives no answer during `outages`."""

    def __init__(self):
        self.now_s, self.outages, self.asked_s = 0.0, [], []

    def monotonic(self):
        return self.now_s

    def sleep(self, seconds):
        self.now_s += seconds

    def is_active(self):
        self.asked_s.append(self.now_s)
        if any(start_s <= self.now_s < end_s for start_s, end_s in self.outages):
            raise UserError("squeue: no answer")
        return self.now_s < 2000

    def wait(self, timeout_s=None):
        jobs.wait_while(self.is_active, timeout_s, "runs/a", "reopen('runs/a')")


@pytest.fixture
def controller(monkeypatch):
    made = Controller()
    monkeypatch.setattr(jobs, "time", made)
    return made


@pytest.mark.parametrize("outages", [[], [(0, 500)], [(100, 600), (700, 1200), (1400, 1900)]])
def test_the_wait_outlasts_each_short_outage_and_spares_the_controller(controller, outages):
    controller.outages = outages
    controller.wait()
    assert 2000 <= controller.now_s <= 2015
    pauses_s = [later - earlier for earlier, later in pairwise(controller.asked_s)]
    assert (min(pauses_s), max(pauses_s)) == pytest.approx((0.5, 15))


def test_a_long_outage_ends_the_wait_and_names_the_way_back(controller):
    controller.outages = [(100, 1000)]
    with pytest.raises(UserError, match=r"squeue: no answer; runs/a continues; reopen\('runs/a'\)"):
        controller.wait()
    assert controller.now_s == pytest.approx(700, abs=15)


@pytest.mark.parametrize("outages", [[], [(0, 500)]])
def test_the_timeout_holds_with_or_without_answers(controller, outages):
    controller.outages = outages
    with pytest.raises(TimeoutError, match="not ended after 100 s: runs/a continues"):
        controller.wait(100)
    assert controller.now_s == pytest.approx(100)
