"""Evidence files: what is written is read back, once; what is torn or damaged costs no more than it must."""

import json
import os

import hypothesis.strategies as st
import pytest
from hypothesis import HealthCheck, given, settings

from libra.core.errors import UserError
from libra.core.ids import ToolStatus
from libra.policies.prediction.history import CompletedTrajectory, ToolReturn
from libra.record import trajectory_history as module
from libra.record.trajectory_history import (
    DamagedError,
    HistoryStore,
    history_files,
    log_file,
    log_header,
    parse_log,
    read_history,
    snapshot_file,
    to_line,
    to_log,
)


def done(number: int, num_returns: int = 1) -> CompletedTrajectory:
    returns = [ToolReturn("shell", ToolStatus.FAILURE, 7, number + i) for i in range(num_returns)]
    return CompletedTrajectory(number % 5, 100, number + 50, tuple(returns))


class Place:
    """A stem with its stores, and what they said."""

    def __init__(self, folder) -> None:
        self.stem = folder / "below" / "tree"
        self.said: list[str] = []

    def open(self, rank: int = 0, **options) -> HistoryStore:
        return HistoryStore(self.stem, rank=rank, say=self.said.append, **options)

    def add(self, *numbers: int, rank: int = 0, close: bool = True) -> HistoryStore:
        """Open, append, and close or be killed."""
        store = self.open(rank)
        for number in numbers:
            store.append(done(number))
        if close:
            store.close()
        return store

    def past(self, rank: int = 0) -> list[int]:
        """Numbers of what a start finds; nothing is appended."""
        store = self.open(rank)
        os.close(store._log)
        return [t.output_tokens - 50 for t in store.past]

    @property
    def log(self):
        return log_file(self.stem, 0)


@pytest.fixture
def place(tmp_path) -> Place:
    return Place(tmp_path)


RETURNS = st.builds(
    ToolReturn, st.text(max_size=5), st.sampled_from(ToolStatus), st.integers(0, 9999), st.integers(0, 9999)
)
TRAJECTORIES = st.builds(
    CompletedTrajectory,
    st.integers(0, 99),
    st.integers(0, 9999),
    st.integers(0, 9999),
    st.lists(RETURNS, max_size=4).map(tuple),
)


@given(st.lists(TRAJECTORIES, max_size=8))
def test_a_log_reads_back_exactly(trajectories):
    content = to_log(trajectories)
    assert parse_log(content) == (0, trajectories, len(content))


@given(st.lists(TRAJECTORIES, min_size=1, max_size=4), st.data())
def test_a_log_cut_anywhere_loses_the_torn_line_only(trajectories, data):
    content = to_log(trajectories)
    cut = data.draw(st.integers(0, len(content)))
    log = parse_log(content[:cut])
    whole = content[:cut].count(b"\n") - 1
    assert log.trajectories == trajectories[: max(0, whole)]
    assert log.num_bytes <= cut


def test_a_start_finds_what_earlier_runs_left(place):
    assert place.past() == []
    place.add(1, 2)
    place.add(3)
    assert place.past() == [1, 2, 3]
    assert place.said == []


def test_who_was_killed_has_lost_nothing(place):
    place.add(1, 2, close=False)
    assert not snapshot_file(place.stem).exists()
    place.add(3, close=False)
    assert place.past() == [1, 2, 3]


def test_a_torn_line_is_cut_off_before_the_next_is_written(place):
    place.add(1, 2, close=False)
    place.log.write_bytes(place.log.read_bytes()[:-9])
    place.add(3)
    assert place.past() == [1, 3]
    assert place.said == []


def test_a_snapshot_holds_what_its_logs_had_and_nothing_counts_twice(place):
    place.add(1, 2)
    assert place.log.read_bytes().count(b"\n") == 3  # as it was: the next start drops what the snapshot has
    place.add(3, close=False)
    assert place.log.read_bytes() == log_header(2) + to_line(done(3))
    assert place.past() == [1, 2, 3]


@settings(
    max_examples=40,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
    deadline=None,
)
@given(st.lists(st.tuples(st.integers(0, 2), st.integers(0, 4), st.booleans()), max_size=12))
def test_everything_is_found_once_whatever_ranks_did_before(tmp_path_factory, runs):
    """runs: rank, trajectories, and whether it closed or was killed."""
    place, number, expected = Place(tmp_path_factory.mktemp("ranks")), 0, []
    for rank, count, close in runs:
        numbers = list(range(number, number + count))
        number += count
        place.add(*numbers, rank=rank, close=close)
        expected += numbers
    assert sorted(place.past()) == expected
    assert [t.output_tokens - 50 for t in read_history(place.stem)] == place.past() if expected else True
    by_rank = Place(tmp_path_factory.mktemp("one"))
    by_rank.add(*expected)
    assert by_rank.past() == expected


def test_a_snapshot_and_a_log_that_a_crash_left_uncut_count_once(place):
    """The crash came after the snapshot was renamed: the log still has everything."""
    place.add(1, 2)
    before = place.log.read_bytes()
    place.add(3)
    place.log.write_bytes(before + to_line(done(3)))
    assert place.past() == [1, 2, 3]


def test_evidence_is_bounded(place, monkeypatch):
    monkeypatch.setattr(module, "MAX_TRAJECTORIES", 5)
    place.add(*range(20))
    assert place.past() == [15, 16, 17, 18, 19]
    place.add(20)
    assert place.past() == [16, 17, 18, 19, 20]
    assert len(json.loads(snapshot_file(place.stem).read_bytes())["trajectories"]) == 5


def test_a_finished_trajectory_costs_one_line_however_many_there_were(place, monkeypatch):
    store = place.open()
    writes, syncs = [], []
    real = os.write
    monkeypatch.setattr(module.os, "write", lambda fd, data: writes.append(len(data)) or real(fd, data))
    monkeypatch.setattr(module.os, "fsync", lambda fd: syncs.append(fd))
    for _ in range(100):
        store.append(done(7))
    assert writes == [len(to_line(done(7)))] * 100
    monkeypatch.setattr(module.os, "write", lambda fd, data: writes.append(len(data)) or len(data))
    for _ in range(100_000 - 100):
        store.append(done(7))
    assert set(writes) == {len(to_line(done(7)))}
    assert len(writes) == 100_000
    assert len(syncs) == 100_000 // module.SYNC_EVERY


@pytest.mark.parametrize(
    ("content", "why"),
    [
        (b'{"format": "libra evidence log", "version": 9, "first": 0}\n', "version 9, this program reads 1"),
        (b"PNG\n", "its first line is not JSON"),
        (b"[1]\n", "its first line is not an object"),
        (b'{"format": "other", "version": 1}\n', "it is not a libra evidence log"),
        (log_header() + b"nonsense\n" + to_line(done(1)), "line 2 is not JSON"),
        (log_header() + b'{"prompt_id": 1}\n' + to_line(done(1)), "line 2 is not a trajectory"),
        (
            log_header() + to_line(done(1)).replace(b"failure", b"bored") + to_line(done(1)),
            "line 2 is not a trajectory",
        ),
        (
            log_header() + to_line(done(1)).replace(b"100", b"-100") + to_line(done(1)),
            "line 2 is not a trajectory",
        ),
    ],
)
def test_a_damaged_log_is_kept_aside_and_the_run_starts_without_it(place, content, why):
    place.stem.parent.mkdir()
    place.log.write_bytes(content)
    assert place.past() == []
    (line,) = place.said
    assert why in line
    assert "kept as tree.rank_0.jsonl.aside_1" in line
    assert place.log.with_name("tree.rank_0.jsonl.aside_1").read_bytes() == content
    place.add(4)
    assert place.past() == [4]


@pytest.mark.parametrize(
    "content", [b"", b'{"format": "libra evid', b'{"format": "x", "version": 1}', b"\x80\n"]
)
def test_a_damaged_snapshot_is_kept_aside_each_time_under_a_new_name(place, content):
    place.add(1)
    for number in (1, 2):
        snapshot_file(place.stem).write_bytes(content)
        place.add(2, close=False)
        assert snapshot_file(place.stem).with_name(f"tree.json.aside_{number}").read_bytes() == content
    assert len(place.said) == 2


def test_a_disk_that_takes_no_more_ends_the_writing_and_not_the_run(place, monkeypatch):
    store = place.open()
    store.append(done(1))

    def full(fd, data):
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(module.os, "write", full)
    store.append(done(2))
    store.append(done(3))
    store.close()
    monkeypatch.undo()
    assert place.said == [f"{place.stem}: evidence is no longer written (No space left on device)"]
    assert place.past() == [1]


def test_a_place_that_cannot_be_written_is_refused(tmp_path):
    (tmp_path / "below").write_text("a file")
    with pytest.raises(UserError, match=r"tree: cannot be written \(.*\); give another path"):
        Place(tmp_path).open()


@pytest.mark.parametrize("name", ["tree", "tree.json", "tree.rank_0.jsonl"])
def test_evidence_is_read_by_stem_snapshot_or_log(place, name):
    place.add(1, 2)
    before = sorted((p.name, p.read_bytes()) for p in place.stem.parent.iterdir())
    assert [t.output_tokens - 50 for t in read_history(place.stem.with_name(name))] == [1, 2]
    assert sorted((p.name, p.read_bytes()) for p in place.stem.parent.iterdir()) == before


def test_what_was_asked_for_by_name_and_is_not_there_is_an_error(tmp_path):
    with pytest.raises(UserError, match=r"tree\.json: contains no trajectory history; name a tree"):
        read_history(tmp_path / "tree.json")
    (tmp_path / "tree.json").write_text("{}")
    with pytest.raises(UserError, match="is not a trajectory history"):
        read_history(tmp_path / "tree.json")
    assert (tmp_path / "tree.json").exists()
    assert history_files(tmp_path / "nowhere" / "x") == [tmp_path / "nowhere" / "x.json"]


def test_a_number_that_is_none_is_damage():
    with pytest.raises(DamagedError):
        parse_log(log_header() + to_line(done(1)).replace(b"100", b"true") + to_line(done(1)))
