"""What trajectories under way tell: of nobody nothing, of long ones more, and nothing is left over of those gone."""

import math
from types import SimpleNamespace

import hypothesis.strategies as st
import numpy as np
import pytest
from hypothesis import given

from libra.core import events as ev
from libra.core.ids import FailureKind, ToolStatus
from libra.policies.prediction.history import CompletedTrajectory, ToolReturn
from libra.policies.prediction.predictor import GroupProgress, RemainingLengthPredictor
from libra.policies.prediction.remaining_length import RemainingLength, Shape, normal_mass

PROMPT_TOKENS = 500


def returns(*output_tokens: int) -> tuple[ToolReturn, ...]:
    return tuple(ToolReturn("sh", ToolStatus.SUCCESS, 100, tokens) for tokens in output_tokens)


def drawn(rng: np.random.Generator, prompt: int, log_mean: float) -> CompletedTrajectory:
    """A tool every 250 tokens."""
    total = max(8, round(math.exp(rng.normal(log_mean, 0.5))))
    return CompletedTrajectory(prompt, PROMPT_TOKENS, total, returns(*range(250, total, 250)))


def aborted_turn() -> ev.TurnFailed:
    return ev.TurnFailed(0, 0, 0, 0, FailureKind.ABORTED, 10, 0, 0, 0, 0, -1, -1, 0, 0.0, 1.0)


@pytest.fixture(scope="module")
def predictor() -> RemainingLengthPredictor:
    """It knows 75 prompts whose samples have half of the variance in common."""
    rng, predictor = np.random.default_rng(3), RemainingLengthPredictor()
    for prompt in range(75):
        log_mean = rng.normal(7.0, 0.7)
        for _ in range(4):
            predictor.learn(drawn(rng, prompt, log_mean))
    return predictor


def at_start(progress: GroupProgress, trajectory: int = 0, prompt: int = 1000) -> float:
    return progress.remaining(trajectory, prompt, PROMPT_TOKENS, 0, ()).mean_tokens


def go_on(progress: GroupProgress, trajectory: int, tokens: int, prompt: int = 1000) -> float:
    return progress.remaining(trajectory, prompt, PROMPT_TOKENS, tokens, returns(tokens)).mean_tokens


def finish(progress: GroupProgress, trajectory: int) -> None:
    progress.on_event(ev.TrajectoryFinished(trajectory, 1, 1.0), SimpleNamespace(trajectories={}))


def test_where_nobody_has_made_progress_the_answer_is_the_predictors(predictor):
    progress = GroupProgress(predictor)
    plain = predictor.remaining(1000, PROMPT_TOKENS, 0, ()).mean_tokens
    assert [at_start(progress, i) for i in range(3)] == [plain] * 3


def test_the_further_siblings_are_the_longer_it_will_be(predictor):
    progress = GroupProgress(predictor)
    expected = [at_start(progress)]
    for tokens in (1000, 3000, 9000):
        for sibling in (1, 2, 3):
            go_on(progress, sibling, tokens)
        expected.append(at_start(progress))
    assert expected == sorted(expected)
    assert expected[-1] > 2 * expected[0]


def test_siblings_say_more_than_others(predictor):
    siblings, others = GroupProgress(predictor), GroupProgress(predictor)
    for sibling in (1, 2, 3):
        go_on(siblings, sibling, 9000)
        go_on(others, sibling, 9000, prompt=1000 + sibling)
    assert at_start(siblings) > 1.3 * at_start(others) > 1.3 * at_start(GroupProgress(predictor))


def test_its_own_progress_is_no_siblings(predictor):
    """Only all trajectories together are judged longer, by one in three hundred."""
    alone = GroupProgress(predictor)
    plain = predictor.remaining(1000, PROMPT_TOKENS, 9000, returns(9000)).mean_tokens
    assert go_on(alone, 0, 9000) == pytest.approx(plain, rel=0.02)


def test_tokens_in_mid_turn_are_progress_as_well(predictor):
    whole, halves = GroupProgress(predictor), GroupProgress(predictor)
    for sibling in (1, 2, 3):
        whole.remaining(sibling, 1000, PROMPT_TOKENS, 9000, returns(9000))
        halves.remaining(sibling, 1000, PROMPT_TOKENS, 4000, returns(4000), 5000.0)
    assert at_start(whole) == at_start(halves)


def test_nothing_is_left_of_those_that_have_finished(predictor):
    progress = GroupProgress(predictor)
    for sibling in range(5):
        go_on(progress, sibling, 9000, prompt=1000 + sibling // 2)
    for sibling in range(5):
        finish(progress, sibling)
    assert len(progress) == 0
    assert not progress._groups
    assert at_start(progress) == predictor.remaining(1000, PROMPT_TOKENS, 0, ()).mean_tokens
    finish(progress, 77)  # one that was never asked about


@pytest.mark.parametrize("event", [ev.TrainStepFinished(0, 1, 1, 1, 0.0, 1.0), aborted_turn()])
def test_those_that_were_dropped_lengthen_nothing_after_the_next_step_or_abort(predictor, event):
    progress = GroupProgress(predictor)
    expected = at_start(progress, 300)
    for sibling in range(5):
        go_on(progress, sibling, 9000)
    assert at_start(progress, 300) > expected
    progress.on_event(event, SimpleNamespace(trajectories={300: None}))
    assert list(progress._known) == [300]
    assert at_start(progress, 300) == pytest.approx(expected)


@given(
    st.lists(
        st.tuples(st.integers(0, 9), st.integers(0, 10**7), st.floats(0, 1e9), st.booleans()), max_size=40
    )
)
def test_sums_are_those_of_the_records_and_nobody_gets_shorter(steps):
    predictor = RemainingLengthPredictor()
    progress = GroupProgress(predictor)
    for trajectory, tokens, done, ends in steps:
        if ends:
            finish(progress, trajectory)
            continue
        prompt = trajectory // 4
        found = progress.remaining(trajectory, prompt, PROMPT_TOKENS, tokens, returns(tokens), done)
        plain = predictor.remaining(prompt, PROMPT_TOKENS, tokens, returns(tokens))
        assert plain.mean_tokens * (1 - 1e-9) <= found.mean_tokens < math.inf
    known = progress._known.values()
    assert progress._excess == pytest.approx(sum(each.excess for each in known), abs=1e-6)
    for prompt, group in progress._groups.items():
        mine = [each.excess for each in known if each.prompt_id == prompt]
        assert group.num == len(mine) > 0
        assert group.excess == pytest.approx(sum(mine), abs=1e-6)


def test_of_a_normal_distribution_the_excess_is_that_of_the_text_books():
    """The inverse Mills ratio, to a bin's width."""
    shape = Shape(normal_mass(0.8))
    for z in (-2.0, -0.5, 0.0, 1.0, 2.0):
        density = math.exp(-z * z / 2) / math.sqrt(2 * math.pi)
        above = 0.5 * math.erfc(z / math.sqrt(2))
        assert shape.excess(0.8 * z) == pytest.approx(0.8 * density / above, abs=0.01)
    assert RemainingLength(3.0, shape).excess(math.exp(3.0)) == pytest.approx(shape.excess(0.0))
    assert RemainingLength(3.0, shape).excess(0) == 0.0
    assert shape.excess(1e6) == pytest.approx(1e6)


def test_in_mid_group_the_guess_is_better_for_it(predictor):
    """New prompts; each sample that has not ended by then has generated 1,000 tokens."""
    rng, so_far, errors = np.random.default_rng(4), 1000, []
    for prompt in range(1000, 1060):
        progress, log_mean = GroupProgress(predictor), rng.normal(7.0, 0.7)
        under_way = [
            sample for sample in (drawn(rng, prompt, log_mean) for _ in range(8)) if sample[2] > so_far
        ]
        for _ in range(2):
            for number, sample in enumerate(under_way):
                found = progress.remaining(number, prompt, PROMPT_TOKENS, so_far, sample.returns[:4])
                plain = predictor.remaining(prompt, PROMPT_TOKENS, so_far, sample.returns[:4])
                remaining = sample.output_tokens - so_far
                errors.append([abs(math.log(each.quantile(0.5) / remaining)) for each in (found, plain)])
    with_others, without = np.mean(errors, axis=0)
    assert with_others < 0.98 * without
