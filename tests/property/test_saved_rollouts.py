"""One job of several epochs, with tools and partial rollouts, is read alike from the form of each trainer."""

import random
import tempfile
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from libra.workloads.check import drain
from libra.workloads.turn_table import TurnTableSource, TurnTableWorkload
from tests.support.examples import examples
from tests.support.saved_rollouts import WITH_COUNTS, WITH_TEXT, Sample

MARKER_TOKENS = 16
"""The most that the markers of a chat template add to a part of a text."""


def job_of(seed, num_epochs, num_groups, group_size):
    """Each epoch takes two steps."""
    rng, samples = random.Random(seed), []
    prompt_tokens = [rng.randint(5, 60) for _ in range(2 * num_groups)]
    order = [each for _ in range(num_epochs) for each in rng.sample(range(2 * num_groups), 2 * num_groups)]
    for group, prompt in enumerate(order):
        for index in range(group_size):
            spans = [rng.randint(2, 200) for _ in range(rng.choice([1, 1, 3, 5]))]
            resumed = rng.choice([0, rng.randrange(spans[0])])
            step, reward = 9 + group // num_groups, rng.choice([0.0, 0.25, 1.0])
            samples.append(Sample(step, group, prompt, index, prompt_tokens[prompt], spans, reward, resumed))
    return samples


def numbered(values):
    numbers = {}
    return [numbers.setdefault(each, len(numbers)) for each in values]


@pytest.mark.parametrize("save", [*WITH_COUNTS, *WITH_TEXT], ids=lambda save: save.__name__)
@settings(max_examples=examples(40))
@given(st.integers(0, 10**6), st.integers(2, 3), st.integers(1, 4), st.integers(2, 4))
def test_every_form_gives_the_same_steps_groups_prompts_and_lengths(
    save, seed, num_epochs, num_groups, group_size
):
    samples = job_of(seed, num_epochs, num_groups, group_size)
    with tempfile.TemporaryDirectory() as folder:
        save(Path(folder), samples)
        source = TurnTableSource(
            TurnTableWorkload(path=folder), seed=0, n_samples=group_size, base_dir=Path()
        )
    (chunk,) = drain(source)
    assert (source.step_size(), source.warnings) == (num_groups * group_size, [])
    # The groups of a step may come in any order, so they are sorted by their prompts.
    found = [
        (
            row // source.step_size(),
            chunk.group_id[row],
            chunk.prompt_id[row],
            chunk.reward[row],
            slice(*turns),
        )
        for row, turns in enumerate(zip(chunk.first_turn, chunk.first_turn[1:], strict=False))
    ]
    by_prompt = dict(
        zip(numbered(each.prompt for each in samples), (each.prompt for each in samples), strict=True)
    )
    found.sort(key=lambda each: (each[0], by_prompt[each[2]]))
    samples.sort(key=lambda each: (each.step, each.prompt))
    assert [(step, by_prompt[prompt], reward) for step, _, prompt, reward, _ in found] == [
        (each.step - 9, each.prompt, each.reward) for each in samples
    ]
    assert numbered(each[1] for each in found) == numbered(each.group for each in samples)
    for (*_, turns), sample in zip(found, samples, strict=True):
        prompts, outputs = chunk.prompt_tokens[turns], chunk.output_tokens[turns]
        replies = np.diff(prompts) - outputs[:-1]
        slack = 0 if save in WITH_COUNTS else MARKER_TOKENS
        assert prompts[0] == pytest.approx(sample.prompt_tokens, abs=slack)
        assert outputs.tolist() == pytest.approx(sample.spans[::2], abs=min(slack, 3))
        assert replies.tolist() == pytest.approx(sample.spans[1::2], abs=slack)
