"""One job of several epochs, with tools and partial rollouts, is read alike from the form of each trainer."""

import dataclasses
import random
import tempfile
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from libra.core.findings import warnings_in
from libra.workloads.check import drain
from libra.workloads.formats.tokens import ESTIMATED
from libra.workloads.turn_table import TurnTableSource, TurnTableWorkload
from tests.support.examples import examples
from tests.support.saved_rollouts import (
    WITH_COUNTS,
    WITH_TEXT,
    Sample,
    csv_for_each_step,
    messages,
    trl,
    verl,
    wandb,
)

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


def opened(save, samples, group_size):
    with tempfile.TemporaryDirectory() as folder:
        save(Path(folder), samples)
        return TurnTableSource(
            TurnTableWorkload(path=folder, order="file", tool_latency_s=0),
            seed=0,
            n_samples=group_size,
            base_dir=Path(),
            trained_groups=1,
        )


def repairs_of(source):
    return [each for each in warnings_in(source.findings) if each.code != ESTIMATED]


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
    source = opened(save, samples, group_size)
    (chunk,) = drain(source)
    assert (source.step_size(), repairs_of(source)) == (num_groups * group_size, [])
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


def of_step(samples, step):
    return [each for each in samples if each.step == step]


def in_order(samples):
    return sorted(samples, key=lambda each: each.step)


def with_repeat(samples, rng):
    step = rng.choice(samples).step
    return in_order(samples + of_step(samples, step))


def with_resume(samples, rng):
    """A step was generated, lost with the job, and generated again."""
    lost = [
        dataclasses.replace(each, group=each.group + 1000, spans=[rng.randint(201, 400)])
        for each in of_step(samples, rng.choice(samples).step)
    ]
    return in_order(lost + samples)


def with_validation(samples, rng):
    steps = sorted({each.step for each in samples})[1::2]
    rows = [
        Sample(step, 1000 + 10 * step + prompt, 500 + prompt, 0, 20, [rng.randint(2, 200)], 1.0)
        for step in steps
        for prompt in range(3)
    ]
    return in_order(samples + rows)


def with_reuse(samples, rng):
    """Each batch serves two steps."""
    return in_order(
        dataclasses.replace(each, step=2 * each.step + again, group=2 * each.group + again)
        for again in (0, 1)
        for each in samples
    )


UNTIDY = {
    with_repeat: "repeat the rows before them",
    with_resume: "generated again later",
    with_validation: "are validation",
    with_reuse: "trained on the same batch",
}
WITH_A_STEP_IN_EACH_ROW = (verl, trl, wandb, messages, csv_for_each_step)
JOBS = st.tuples(st.integers(0, 10**6), st.integers(2, 3), st.integers(2, 4), st.integers(3, 4))


def played(source):
    (chunk,) = drain(source)
    columns = (chunk.first_turn, chunk.group_size, chunk.prompt_tokens, chunk.output_tokens, chunk.reward)
    return source.step_size(), numbered(chunk.prompt_id), [each.tolist() for each in columns]


@pytest.mark.parametrize("spoil", UNTIDY, ids=lambda spoil: spoil.__name__)
@settings(max_examples=examples(60))
@given(st.sampled_from(WITH_A_STEP_IN_EACH_ROW), JOBS)
def test_an_untidy_dump_is_the_job_of_the_clean_one(spoil, save, job):
    samples, group_size = job_of(*job), job[-1]
    untidy = opened(save, spoil(samples, random.Random(job[0])), group_size)
    assert played(untidy) == played(opened(save, samples, group_size))
    (repair,) = repairs_of(untidy)
    assert UNTIDY[spoil] in repair


@settings(max_examples=examples(60))
@given(st.sampled_from([*WITH_COUNTS, *WITH_TEXT]), JOBS, st.data())
def test_a_short_group_is_filled_and_named(save, job, data):
    samples, (*_, num_groups, group_size) = job_of(*job), job
    samples.remove(data.draw(st.sampled_from(samples)))
    source = opened(save, samples, group_size)
    (chunk,) = drain(source)
    assert source.step_size() == num_groups * group_size
    assert chunk.group_size.tolist() == [group_size] * (len(samples) + 1)
    assert repairs_of(source) == []
    assert any("1 trajectories are drawn" in note for note in source.findings)


@settings(max_examples=examples(60))
@given(st.sampled_from([*WITH_COUNTS, *WITH_TEXT]), JOBS, st.data())
def test_an_empty_completion_stays_in_its_group(save, job, data):
    samples, (*_, num_groups, group_size) = job_of(*job), job
    empty = data.draw(st.sampled_from(samples))
    # The engine has generated only the end of the text, which decoding leaves out.
    empty.spans, empty.resumed = [0 if save in (*WITH_TEXT, messages) else 1], 0
    source = opened(save, samples, group_size)
    (chunk,) = drain(source)
    assert (source.step_size(), repairs_of(source)) == (num_groups * group_size, [])
    assert (len(chunk.reward), chunk.output_tokens.tolist().count(1)) == (len(samples), 1)
