"""Random jobs with random faults keep every property; see `tests/support/whole_system/README.md`."""

import shutil

import pytest

from executor.runtime.world import trainer
from tests.support.whole_system.draw import draw
from tests.support.whole_system.keys import NOT_DRAWN, scheduling_keys
from tests.support.whole_system.play import play


def assert_seeds_pass(seeds, folder):
    num_refused = 0
    for seed in seeds:
        played = play(draw(seed), folder / str(seed))
        if played.broken:
            pytest.fail(str(played), pytrace=False)
        num_refused += bool(played.refusal)
        shutil.rmtree(folder / str(seed), ignore_errors=True)
    assert num_refused <= len(seeds) // 3  # A refused job tests little.


@pytest.mark.essential
@pytest.mark.parametrize("first", range(0, 100, 10))
def test_drawn_jobs_keep_every_property(tmp_path, first):
    assert_seeds_pass(range(first, first + 10), tmp_path)


@pytest.mark.soak
@pytest.mark.parametrize("first", range(1000, 6000, 50))
def test_many_more_drawn_jobs_keep_every_property(tmp_path, first):
    assert_seeds_pass(range(first, first + 50), tmp_path)


def test_every_key_that_changes_scheduling_is_drawn_or_has_a_reason():
    jobs, keys = [draw(seed) for seed in range(200)], scheduling_keys()
    drawn = {key for key in keys if any(job.get(key) is not None for job in jobs)}
    listed = [each for names in NOT_DRAWN.values() for each in names]
    excused = {key for key in keys if any(f"{key}.".startswith(f"{each}.") for each in listed)}
    assert set(keys) - drawn - excused == set(), (
        "add these to draw.py or keys.py in tests/support/whole_system"
    )
    assert [each for each in listed if each in drawn or not any(key.startswith(each) for key in keys)] == []


def test_a_failing_seed_prints_its_job_and_the_command_that_repeats_it(tmp_path, monkeypatch):
    right = trainer._samples_of
    monkeypatch.setattr(
        trainer, "_samples_of", lambda episode, reward, masked: right(episode, reward + 1, masked)
    )
    seed = next(seed for seed in range(100) if not draw(seed).is_playback)
    report = str(play(draw(seed), tmp_path))
    assert f"seed {seed}: a sample has another reward than it earned" in report
    assert '"max_head_offpolicyness": ' in report
    assert report.endswith(f"python -m tests.support.whole_system {seed} --keep FOLDER")
