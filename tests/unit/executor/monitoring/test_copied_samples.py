"""The check for copies, on samples that NumPy draws from a known distribution."""

import numpy as np
import pytest

from executor.monitoring.batch_checks import CopiedSamples
from executor.tasks.episodes import Episode, TokenSequence, Turn
from tests.support import fake_server
from tests.support.scripted import in_turns, search_task, train


def step(generator, chances, length, *, num_streams):
    """Return 16 groups of 8, whose samples take turns on this many streams that all start alike."""
    episodes = []
    for group in range(16):
        drawn = generator.choice(len(chances), (8 // num_streams, length), p=chances).repeat(num_streams, 0)
        for index, output in enumerate(drawn):
            logprobs = [0.0, *np.log(chances)[output].tolist()]
            turn = Turn(TokenSequence([group, *output.tolist()], logprobs=logprobs), 1, 1 + length)
            episodes.append(Episode(8 * group + index, group, index, None, turns=[turn]))
    return episodes


@pytest.mark.parametrize(("top", "length"), [(0.25, 1), (0.25, 8), (0.9, 8), (0.999, 4), (0.97, 100)])
def test_independent_samples_pass_however_often_they_agree(top, length):
    watch, generator = CopiedSamples(), np.random.default_rng(0)
    chances = [top, *[(1 - top) / 3] * 3]
    assert not any(watch.error(step(generator, chances, length, num_streams=1)) for _ in range(50))


def test_two_ranks_with_one_seed_are_found_in_the_first_step():
    episodes = step(np.random.default_rng(0), [0.7, 0.1, 0.1, 0.1], 16, num_streams=2)
    assert str(CopiedSamples().error(episodes)).startswith("64 samples began as copies")


@pytest.mark.parametrize(
    ("allowed", "temperature", "stops"), [("", 1, True), ("07", 1, False), ("07", 0.7, True)]
)
def test_copies_stop_the_run_after_a_checkpoint_if_their_probabilities_are_known(
    tmp_path, monkeypatch, allowed, temperature, stops
):
    monkeypatch.setattr(fake_server, "logprob_of", lambda token: -1.0)
    task = search_task(tmp_path, dialogue={"allowed_characters": allowed})
    sets = ("batch_size=8", "n_samples=8", f"executor.sampling.temperature={temperature}", "total_steps=2")
    run = train(tmp_path, task, in_turns("7" * 20), *sets, "executor.checkpoint.interval_steps=0")
    assert ("began as copies" in str(run.outcome.error)) == stops
    assert [path.name for path in run.root.glob("checkpoints/step-*")] == [f"step-00000{1 if stops else 2}"]
