"""A search that is put together from the calls of version 0.7 still runs."""

import json
from math import prod

import pytest

from libra.config.document import load_document
from sim.search._changes import changes_of
from sim.search._confirming import FreshSeeds
from sim.search._cost_range import range_of_gain
from sim.search._files import write_result
from sim.search._report import ranking_lines, rates_of, report
from sim.search._trainable import best_trainable
from sim.search.halving import rounds_of, search
from sim.search.setups import same_trajectories
from sim.search.space import Space
from sim.search.trials import opened_trials
from sim.sweeps.execute import LocalProcesses
from tests.system.sweeps.test_search import SMALL
from tests.system.tiny import write_experiment


def test_the_released_calls_rank_explain_and_write_a_search(tmp_path, capsys):
    document = load_document(write_experiment(tmp_path, SMALL))
    space, fresh = Space(document), FreshSeeds([7], 2)
    with opened_trials(
        tmp_path / "trials", document, space.given, lambda inputs: LocalProcesses(1)
    ) as trials:
        standings = search(space, trials, rounds_of(2, 2, 0, 0), is_brief=True)
        winner = standings.ranking()[0]
        given = fresh.run(trials, "as given", same_trajectories(space.given), records=True)
        best = fresh.run(trials, str(winner), space.settings(winner), records=True)
        changes = changes_of(space, winner, given, best, fresh)
        across = range_of_gain(given, best, num_steps=2, num_seeds=1)
        trainable, sentence = best_trainable(space, standings, trials, num_steps=2, seeds=[7])
        assert best.repeated(2, 1).rates == best.rates
    ratio = best.rate / given.rate
    assert prod(1 + each.gain_percent / 100 for each in changes) == pytest.approx(ratio)
    assert across.low_percent <= 100 * (ratio - 1) <= across.high_percent
    assert trainable != winner

    job = tmp_path / "best.yaml"
    found = report(space, standings, given.measurements, best.measurements, 2, job, [], sentence, across)
    assert f"winner: {winner}"[:60] in capsys.readouterr().out
    assert found["winner_tokens_per_s"] == best.rates
    write_result(tmp_path, space, standings, found)
    assert json.loads((tmp_path / "search.json").read_text())["ranking"][0]["setup"] == str(winner)
    assert str(winner) in ranking_lines([(winner, rates_of(standings, winner))], 2)[-1]
