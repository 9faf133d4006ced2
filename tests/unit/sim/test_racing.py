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


def wins_colocated(monkeypatch, checked, *, whole_steps=0, step_turns=100):
    standings = Standings({Placed(each): 2 * [measured(100)] for each in (True, False)})
    monkeypatch.setattr(racing, "search", lambda *_, **__: standings)
    monkeypatch.setattr(racing, "prefer_simplest", lambda *_: None)
    monkeypatch.setattr(racing, "judge", lambda _: SimpleNamespace(statistics={"verdict": "equal"}))
    monkeypatch.setattr(racing, "step_turns", lambda _: step_turns)
    space = SimpleNamespace(
        settings=lambda setup: {"colocate": setup.colocated},
        given=SimpleNamespace(experiment=SimpleNamespace(batches_ahead=2)),
    )
    race = racing.Race(space, [Round(2, 6, 0), Round(2, 7, 1)], FreshSeeds([3], whole_steps), None, "choice")
    return race.ranked(checked).ranking()[0].colocated


@pytest.mark.parametrize(("whole_steps", "is_colocated"), [(8, False), (0, True), (500, True)])
def test_a_short_job_breaks_a_tie_with_its_own_end(monkeypatch, whole_steps, is_colocated):
    """Both setups are equal in their first steps, and the colocated one is slow to empty its pipeline."""

    def run(trials):
        return [measured(85 if each.settings["colocate"] and each.num_steps > 7 else 100) for each in trials]

    checked = SimpleNamespace(run=run, trials=SimpleNamespace(is_rough=False))
    assert wins_colocated(monkeypatch, checked, whole_steps=whole_steps) == is_colocated


@pytest.mark.parametrize(("step_turns", "is_colocated"), [(200, False), (20_000, True)])
def test_a_cheap_job_breaks_a_tie_with_every_turn(monkeypatch, step_turns, is_colocated):
    """Merged turns hide that the colocated setup is slower."""

    def runner(colocated_rate):
        return lambda trials: [
            measured(colocated_rate if each.settings["colocate"] else 100) for each in trials
        ]

    exact = SimpleNamespace(run=runner(98.5))
    checked = SimpleNamespace(run=runner(102), trials=SimpleNamespace(is_rough=True), exact=lambda: exact)
    assert wins_colocated(monkeypatch, checked, step_turns=step_turns) == is_colocated
