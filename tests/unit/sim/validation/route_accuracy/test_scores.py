"""Hit rates by leave-one-out, worked out by hand on a handful of returns."""

import numpy as np
import pytest

from sim.validation.route_accuracy.cases import Answers, Rows, bucket_of, clustered_error, score, terciles
from sim.validation.route_accuracy.measure import keyed, majority

EDGES = (100.0, 1000.0)


def rows(*table: tuple[int, int, int, float]) -> Rows:
    """(who, prompt, turn, rest) of each."""
    who, prompt, turn, remaining = (np.array(column) for column in zip(*table, strict=True))
    same = np.zeros(len(who), dtype=np.int64)
    return Rows(who, prompt, turn, same, same, same, remaining.astype(float))


def test_an_edge_belongs_to_the_bucket_below():
    assert bucket_of(np.array([1.0, 100.0, 100.5, 1000.0, 1001.0]), EDGES).tolist() == [0, 0, 1, 1, 2]


def test_a_key_tells_the_mean_and_p90_of_the_others():
    asked = rows((0, 0, 1, 50), (1, 0, 1, 90), (2, 0, 1, 2000), (2, 0, 2, 60))
    found = keyed(asked, EDGES, ("prompt", "turn"))
    # 0 hears of 90 and 2000, 1 of 50 and 2000, 2 of 50 and 90; turn 2 has nobody: all others (50 and 90).
    assert found.guess.tolist() == [2, 2, 0, 0]
    assert found.p90 is not None
    assert found.p90.tolist() == [2, 2, 0, 0]


def test_the_majority_is_that_of_the_others():
    asked = rows((0, 0, 1, 50), (1, 1, 1, 2000), (2, 2, 1, 2000), (3, 3, 1, 60))
    assert majority(asked, EDGES).guess.tolist() == [2, 0, 0, 2]


def test_a_lone_trajectory_has_nobody_to_hear_of():
    assert keyed(rows((0, 0, 1, 50)), EDGES, ("prompt",)).guess.tolist() == [0]


def test_scores():
    truth = np.array([0, 1, 2, 2])
    answers = Answers(np.array([0, 1, 0, 0]), np.array([0, 1, 2, 0]), np.array([0, 2, 2, 1]))
    found = score(answers, truth, np.array([0, 1, 2, 3]))
    assert (found.hit, found.agree, found.hit_agreed) == (0.5, 0.5, 1.0)
    assert found.hit_error == pytest.approx(0.25)


def test_answers_of_one_prompt_count_as_one():
    values = np.array([1.0, 1.0, 0.0, 0.0])
    assert clustered_error(values, np.array([0, 0, 1, 1])) == pytest.approx(0.5 / 2**0.5)


def test_terciles_that_coincide_are_one_edge():
    assert terciles(np.array([7.0] * 9)) == (7.0,)
    assert terciles(np.arange(1.0, 301.0)) == (100.0, 200.0)
