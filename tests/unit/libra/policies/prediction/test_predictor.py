"""The predictor of the rest: what it says without evidence, what it learns, what it remembers."""

import math

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from libra.core.ids import PromptId, ToolStatus
from libra.policies.prediction.features import MAX_TURNS
from libra.policies.prediction.history import CompletedTrajectory, ToolReturn
from libra.policies.prediction.predictor import (
    MAX_TOOLS,
    PredictorConfig,
    RemainingLengthPredictor,
    ReturnSums,
)

SWITCHES = ("prompt_id", "turn", "progress", "tool", "outcome", "payload")
EDGES = (500.0, 2000.0)

returns = st.builds(
    ToolReturn,
    tool=st.text(max_size=3),
    status=st.sampled_from(ToolStatus),
    payload_tokens=st.sampled_from([0, 1, 700, 6000, 10**9]),
    output_tokens=st.integers(1, 10**7),
)


def in_order(prompt: int, prompt_tokens: int, found: list[ToolReturn], last: int) -> CompletedTrajectory:
    found = sorted(found, key=lambda returned: returned.output_tokens)
    total = (found[-1].output_tokens if found else 0) + last
    return CompletedTrajectory(PromptId(prompt), prompt_tokens, total, tuple(found))


trajectories = st.builds(
    in_order,
    st.integers(0, 3),
    st.sampled_from([1, 900, 10**9]),
    st.lists(returns, max_size=6),
    st.integers(0, 10**6),
)
configs = st.builds(
    PredictorConfig,
    **{name: st.booleans() for name in SWITCHES},
    window=st.sampled_from([1, 4, 512]),
)


def steady(prompt: int, per_turn: int, num_turns: int, tool: str = "sh") -> CompletedTrajectory:
    found = [ToolReturn(tool, ToolStatus.SUCCESS, 10, per_turn * k) for k in range(1, num_turns)]
    return CompletedTrajectory(PromptId(prompt), 100, per_turn * num_turns, tuple(found))


def asked(predictor: RemainingLengthPredictor, one: CompletedTrajectory, k: int):
    so_far = one.returns[k - 1].output_tokens if k else 0
    return predictor.remaining(one.prompt_id, one.prompt_tokens, so_far, one.returns[:k])


@given(configs, trajectories)
def test_without_evidence_the_prior_is_the_answer(config: PredictorConfig, one: CompletedTrajectory):
    for k in range(len(one.returns) + 1):
        remaining = asked(RemainingLengthPredictor(config), one, k)
        assert math.isclose(remaining.quantile(0.5), config.prior_median_tokens, rel_tol=0.01)
        upper = config.prior_median_tokens * math.exp(1.2816 * config.prior_sigma)
        assert math.isclose(remaining.quantile(0.9), upper, rel_tol=0.02)


@settings(deadline=None)
@given(configs, st.lists(trajectories, max_size=12), trajectories)
def test_answers_are_distributions_whatever_was_learned(config, known, one):
    predictor = RemainingLengthPredictor(config)
    for each in known:
        predictor.learn(each)
    for k in range(len(one.returns) + 1):
        remaining = asked(predictor, one, k)
        assert 0 < remaining.mean_tokens < math.inf
        assert remaining.quantile(0.1) <= remaining.quantile(0.5) <= remaining.quantile(0.9) < math.inf
        found = remaining.bucket_probabilities(EDGES)
        assert min(found) >= 0
        assert math.isclose(sum(found), 1.0, abs_tol=1e-9)


@settings(deadline=None)
@given(configs, st.lists(trajectories, max_size=12), trajectories)
def test_the_same_order_gives_the_same_answers_and_questions_leave_no_trace(config, known, one):
    quiet, asking = RemainingLengthPredictor(config), RemainingLengthPredictor(config)
    for each in known:
        quiet.learn(each)
        asking.learn(each)
        asked(asking, one, len(one.returns))
    for k in range(len(one.returns) + 1):
        first, second = asked(quiet, one, k), asked(asking, one, k)
        assert first.mean_tokens == second.mean_tokens
        assert first.bucket_probabilities(EDGES) == second.bucket_probabilities(EDGES)


@settings(deadline=None, max_examples=30)
@given(st.lists(trajectories, min_size=1, max_size=12))
def test_the_fit_and_a_question_compute_the_same_features(known: list[CompletedTrajectory]):
    """A prompt of which only the trajectory itself is known: what is asked afterwards of another prompt's twin."""
    from libra.policies.prediction.window import Fit

    predictor = RemainingLengthPredictor(PredictorConfig(prompt_id=False))
    for each in known:
        predictor.learn(each)
    predictor.fit()
    seen: list[np.ndarray] = []

    class Spy(Fit):
        def _add_progress(self, x, so_far, after_return, own):
            super()._add_progress(x, so_far, after_return, own)
            seen.append(x)

    Spy(
        predictor._window, predictor._statistics, predictor._prior, progress=True,
        num_states=len(predictor._states), num_tools=len(predictor._tools),
    ).estimates()  # fmt: skip
    rows = iter(seen[0])
    for each in known:
        for k in range(min(len(each.returns), MAX_TURNS - 1) + 1):
            row = next(rows)
            remaining = asked(predictor, each, k)
            estimates = predictor._estimates
            band = sum(k >= start for start in (0, 1, 2, 3, 4, 6, 9, 14, 23)) - 1
            expected = estimates.mean_list[k] + float(row @ np.array(estimates.coefficients[band]))
            assert math.isclose(remaining._place, min(expected, 40.0), rel_tol=1e-6, abs_tol=1e-6)


@given(configs, st.lists(trajectories, min_size=1, max_size=12), trajectories)
def test_sums_that_are_kept_change_no_answer(
    config: PredictorConfig, known: list[CompletedTrajectory], one: CompletedTrajectory
):
    predictor, kept = RemainingLengthPredictor(config), ReturnSums()
    for k in range(len(one.returns) + 1):
        if k < len(known):
            predictor.learn(known[k])  # with a fit now and then, which makes old sums worthless
        args = one.prompt_id, one.prompt_tokens, one.returns[k - 1].output_tokens if k else 0, one.returns[:k]
        assert predictor.remaining(*args, own_sums=kept).mean_tokens == predictor.remaining(*args).mean_tokens


def test_samples_of_a_prompt_tell_its_length():
    predictor = RemainingLengthPredictor()
    for _ in range(8):
        for prompt, per_turn in ((1, 50), (2, 200), (3, 1000)):
            predictor.learn(steady(prompt, per_turn, 6))
    for prompt, per_turn in ((1, 50), (2, 200), (3, 1000)):
        remaining = asked(predictor, steady(prompt, per_turn, 6), 2)
        assert 0.6 < remaining.quantile(0.5) / (4 * per_turn) < 1.6


def test_few_samples_lean_on_the_others():
    """One sample ten times as long moves the expectation less than eight of them."""
    known = [steady(prompt, 100 + prompt, 6) for prompt in range(64)]
    means = []
    for num in (0, 1, 8):
        predictor = RemainingLengthPredictor()
        predictor.learn_all([*known, *[steady(900, 1000, 6)] * num])
        means.append(predictor.remaining(PromptId(900), 100, 0, ()).quantile(0.5))
    assert means[0] < means[1] < means[2]


def test_own_progress_counts():
    predictor = RemainingLengthPredictor()
    predictor.learn_all([steady(i, (50, 400)[i % 2], 8) for i in range(400)])
    slow, fast = (asked(predictor, steady(9999, per_turn, 8), 3) for per_turn in (50, 400))
    assert fast.quantile(0.5) > 4 * slow.quantile(0.5)


def test_lengths_that_grow_are_followed():
    predictor = RemainingLengthPredictor(PredictorConfig(window=128))
    for i in range(400):
        predictor.learn(steady(i % 40, 100, 6))
    for i in range(300):
        predictor.learn(steady(1000 + i % 40, 1000, 6))
    new, old = (predictor.remaining(PromptId(prompt), 100, 0, ()).quantile(0.5) for prompt in (5000, 3))
    assert 4500 < new < 8000
    assert 4500 < old < 8000  # typical of its time, so typical now


def test_memory_is_bounded():
    predictor = RemainingLengthPredictor(PredictorConfig(window=8, max_prompts=16))
    for i in range(2000):
        found = tuple(ToolReturn(f"tool {i} {k}", ToolStatus.SUCCESS, 1, k + 1) for k in range(90))
        predictor.learn(CompletedTrajectory(PromptId(i), 10, 500, found))
    assert predictor.num_prompts == 16
    assert len(predictor._window) == 8
    assert all(len(sample.columns) == MAX_TURNS + 1 for sample in predictor._window)
    assert len(predictor._tools) == MAX_TOOLS
    assert len(predictor._states) <= 9 * MAX_TOOLS
    assert len(predictor._statistics.sums) == 16


def test_a_forgotten_prompt_is_like_a_new_one():
    predictor = RemainingLengthPredictor(PredictorConfig(window=4, max_prompts=4))
    for prompt in range(4):
        predictor.learn(steady(prompt, 5000 if prompt == 0 else 100, 6))
    for _ in range(20):
        for prompt in (1, 2, 3, 4):
            predictor.learn(steady(prompt, 100, 6))
    old, new = (predictor.remaining(PromptId(prompt), 100, 0, ()) for prompt in (0, 77))
    assert old.mean_tokens == new.mean_tokens


@pytest.mark.parametrize("switch", SWITCHES)
def test_what_is_switched_off_makes_no_difference(switch: str):
    known = [
        in_order(
            i % 5,
            100,
            [
                ToolReturn(
                    "ab"[(i + k) % 2], list(ToolStatus)[(i * k) % 3], (i * 977 * k) % 9000, 100 * k + i
                )
                for k in range(1, 3 + i % 4)
            ],
            50 * (i % 7) + 1,
        )
        for i in range(80)
    ]
    predictor = RemainingLengthPredictor(PredictorConfig(**{switch: False}))
    predictor.learn_all(known)
    one = known[7].returns
    last = one[-1]
    changed = {
        "prompt_id": lambda: predictor.remaining(PromptId(99), 100, last.output_tokens, one),
        "turn": lambda: predictor.remaining(PromptId(2), 100, last.output_tokens, one),
        "progress": lambda: predictor.remaining(PromptId(2), 100, 10**6, one),
        "tool": lambda: predictor.remaining(
            PromptId(2), 100, last.output_tokens, (*one[:-1], last._replace(tool="z"))
        ),
        "outcome": lambda: predictor.remaining(
            PromptId(2), 100, last.output_tokens, (*one[:-1], last._replace(status=ToolStatus.TIMEOUT))
        ),
        "payload": lambda: predictor.remaining(
            PromptId(2), 100, last.output_tokens, (*one[:-1], last._replace(payload_tokens=10**9))
        ),
    }[switch]()
    assert changed.mean_tokens == predictor.remaining(PromptId(2), 100, last.output_tokens, one).mean_tokens


@pytest.mark.parametrize(
    ("wrong", "named"),
    [({"prior_sigma": 0}, "prior_sigma"), ({"window": 0}, "window"), ({"max_prompts": 3}, "max_prompts")],
)
def test_a_setting_out_of_its_domain_is_named(wrong, named):
    with pytest.raises(ValueError, match=named):
        PredictorConfig(**wrong)


def test_where_only_some_prompts_samples_are_copies_a_rest_may_be_just_that_of_another():
    """A trajectory shows nothing but one return after ten tokens; two samples do not tell which prompts are so."""
    rng = np.random.default_rng(1)
    lengths = np.exp(rng.normal(5, 1, 200)).astype(int) + 10
    first = [ToolReturn("sh", ToolStatus.SUCCESS, 10, 10)]
    half, none = RemainingLengthPredictor(), RemainingLengthPredictor()
    for predictor, copies in ((half, 60), (none, 0)):
        predictor.learn_all(
            in_order(p, 100, first, int(lengths[p if p < copies else rng.integers(200)]))
            for p in range(120)
            for _ in range(3)
        )
    weights = [each._estimates.spread.sibling_weights[1] for each in (half, none)]
    assert 0.35 < weights[0] < 0.7
    assert weights[1] < 0.15
    found = half.remaining(PromptId(0), 100, 10, first)
    near = (lengths[0] / 1.6, lengths[0] * 1.6)
    assert found.probability_below(near[1]) - found.probability_below(near[0]) > 0.5


def test_a_sample_as_long_as_this_one_already_is_has_nothing_left():
    """Its rest is no tiny number that came of rounding."""
    predictor = RemainingLengthPredictor()
    for _ in range(5):
        predictor.learn_all([steady(p, 37 + p, 6) for p in range(40)])
    for p in range(40):
        found = (ToolReturn("sh", ToolStatus.SUCCESS, 10, 6 * (37 + p)),)
        remaining = predictor.remaining(PromptId(p), 100, found[0].output_tokens, found)
        assert all(tokens > 1 for tokens, _ in remaining._siblings)
        assert remaining.quantile(0.5) > 1
