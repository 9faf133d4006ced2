"""The playoff between the best colocated and the best disaggregated setup."""

from types import SimpleNamespace
from typing import NamedTuple

import pytest

from sim.runner.measuring import Measurement
from sim.searches import racing
from sim.searches.confirming import FreshSeeds
from sim.searches.halving import Round, Standings


class Placed(NamedTuple):
    colocated: bool


def measured(rate):
    return Measurement({"trained_tokens_per_s": rate, "makespan_s": 1.0})


@pytest.mark.parametrize(("whole_steps", "is_colocated"), [(8, False), (0, True), (500, True)])
def test_a_short_job_breaks_a_tie_with_its_own_end(monkeypatch, whole_steps, is_colocated):
    """Both setups are equal in their first steps, and the colocated one is slow to empty its pipeline."""

    def run(trials):
        return [measured(85 if each.settings["colocate"] and each.num_steps > 7 else 100) for each in trials]

    standings = Standings({Placed(each): 2 * [measured(100)] for each in (True, False)})
    monkeypatch.setattr(racing, "search", lambda *_, **__: standings)
    monkeypatch.setattr(racing, "prefer_simplest", lambda *_: None)
    monkeypatch.setattr(racing, "judge", lambda _: SimpleNamespace(statistics={"verdict": "equal"}))
    space = SimpleNamespace(
        settings=lambda setup: {"colocate": setup.colocated},
        given=SimpleNamespace(experiment=SimpleNamespace(batches_ahead=2)),
    )
    race = racing.Race(space, [Round(2, 6, 0), Round(2, 7, 1)], FreshSeeds([3], whole_steps), None, "choice")
    assert race.ranked(SimpleNamespace(run=run)).ranking()[0].colocated == is_colocated
