"""The warning about copies, on samples that NumPy draws from a known distribution."""

import numpy as np
import pytest

from executor.runtime.results._copied_samples import CopiedSamples
from executor.tasks.episodes import Episode
from tests.support.scripted import in_turns, search_task, train


def step(generator, chances, length, *, num_streams):
    """Return 16 groups of 8, whose samples take turns on this many streams that all start alike."""
    episodes = []
    for group in range(16):
        drawn = generator.choice(len(chances), (8 // num_streams, length), p=chances).repeat(num_streams, 0)
        for index, output in enumerate(drawn):
            logprobs = [0.0, *np.log(chances)[output].tolist()]
            episode = Episode(8 * group + index, group, index, None, turn_spans=[(1, 1 + length)])
            episode.tokens, episode.logprobs = [group, *output.tolist()], logprobs
            episodes.append(episode)
    return episodes


@pytest.mark.parametrize(("top", "length"), [(0.25, 1), (0.25, 8), (0.9, 8), (0.999, 4), (0.97, 100)])
def test_independent_samples_get_no_warning_however_often_they_agree(top, length):
    watch, generator = CopiedSamples(), np.random.default_rng(0)
    chances = [top, *[(1 - top) / 3] * 3]
    assert not any(watch.warnings(step(generator, chances, length, num_streams=1)) for _ in range(50))


def test_two_ranks_with_one_seed_get_one_warning_in_the_first_step():
    watch, generator = CopiedSamples(), np.random.default_rng(0)
    first, second = (
        watch.warnings(step(generator, [0.7, 0.1, 0.1, 0.1], 16, num_streams=2)) for _ in range(2)
    )
    assert first[0].startswith("warning: 64 samples began as copies")
    assert second == []


@pytest.mark.parametrize(
    ("allowed", "temperature", "warns"), [("", 1, True), ("07", 1, False), ("07", 0.7, True)]
)
def test_only_the_probabilities_that_were_sampled_from_count(tmp_path, capsys, allowed, temperature, warns):
    task = search_task(tmp_path, dialogue={"allowed_characters": allowed})
    sets = ("batch_size=8", "n_samples=8", f"executor.sampling.temperature={temperature}")
    assert train(tmp_path, task, in_turns("7" * 20), *sets).steps
    assert ("began as copies" in capsys.readouterr().err) == warns
