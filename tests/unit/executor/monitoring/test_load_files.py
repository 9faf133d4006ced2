"""The files by which routers tell each other their load, under a clock of the test's own."""

import json
import os

import pytest
from hypothesis import given
from hypothesis import strategies as st

from executor.monitoring.shared_load import MAX_COUNT, LoadFiles, UnusableError, open_load_files, parse
from libra.core.errors import UserError
from libra.core.ids import ReplicaId

TTL_S = 60.0


class Clock:
    """Both of a machine's clocks; tests set them."""

    def __init__(self) -> None:
        self.now, self.date = 1000.0, 5e8

    def monotonic_s(self) -> float:
        return self.now

    def unix_s(self) -> float:
        return self.date


class Place:
    """A directory and the processes that use it, on one clock."""

    def __init__(self, folder) -> None:
        self.folder, self.clock = folder, Clock()

    def process(self, rank: int) -> LoadFiles:
        return LoadFiles(self.folder, rank, ttl_s=TTL_S, clock=self.clock)

    def file(self, rank: int):
        return self.folder / f"rank_{rank}.json"


@pytest.fixture
def place(tmp_path):
    return Place(tmp_path)


def counts(**of: tuple[int, int]):
    return {ReplicaId(int(name[1:])): pair for name, pair in of.items()}


def peers(files: LoadFiles):
    return files.exchange({}, read=True).peers


def test_loads_of_the_others_are_summed_by_replica(place):
    one, two, three = map(place.process, range(3))
    one.exchange(counts(r0=(9, 9)), read=False)
    two.exchange(counts(r0=(1, 0), r2=(4, 2)), read=False)
    three.exchange(counts(r0=(2, 1)), read=False)
    reading = one.exchange(counts(r0=(9, 9)), read=True)
    assert reading.peers == counts(r0=(3, 1), r2=(4, 2))
    assert reading.news == ()
    assert one.exchange(counts(), read=False).peers is None


def test_a_file_says_who_wrote_it_and_when(place):
    place.process(3).exchange(counts(r1=(2, 1)), read=False)
    told = json.loads(place.file(3).read_text())
    assert (told["version"], told["rank"], told["pid"], told["updated_s"]) == (1, 3, os.getpid(), 5e8)
    assert told["counts"] == {"1": [2, 1]}
    assert told["host"] in told["writer"]
    assert [path.name for path in place.folder.iterdir()] == ["rank_3.json"]


def test_a_writer_that_died_is_forgotten_after_the_time_to_live(place):
    reader, dead = place.process(0), place.process(1)
    dead.exchange(counts(r0=(5, 5)), read=False)
    assert peers(reader) == counts(r0=(5, 5))
    place.clock.now += TTL_S - 1
    assert peers(reader) == counts(r0=(5, 5))
    place.clock.now += 1
    assert peers(reader) == {}
    assert place.file(1).exists()
    dead.exchange(counts(r0=(5, 5)), read=False)  # it had only been stopped
    assert peers(reader) == counts(r0=(5, 5))


def test_the_same_load_told_again_keeps_a_file_alive(place):
    reader, writer = place.process(0), place.process(1)
    for _ in range(5):
        writer.exchange(counts(r0=(5, 5)), read=False)
        assert peers(reader) == counts(r0=(5, 5))
        place.clock.now += TTL_S - 1


@pytest.mark.parametrize("jump_s", [-1e6, 1e6])
def test_a_jump_of_the_date_changes_nothing(place, jump_s):
    reader, writer = place.process(0), place.process(1)
    writer.exchange(counts(r0=(5, 5)), read=False)
    assert peers(reader) == counts(r0=(5, 5))
    place.clock.date += jump_s
    mtime = place.file(1).stat().st_mtime + jump_s
    os.utime(place.file(1), (mtime, mtime))
    assert peers(reader) == counts(r0=(5, 5))
    place.clock.now += TTL_S
    assert peers(reader) == {}


@pytest.mark.parametrize(
    ("older_s", "lives"),
    [(TTL_S - 5, True), (TTL_S + 5, False), (-1e6, True)],
    ids=["young", "old", "future"],
)
def test_a_file_seen_for_the_first_time_is_judged_by_the_file_server(place, older_s, lives):
    place.process(1).exchange(counts(r0=(5, 5)), read=False)
    mtime = place.file(1).stat().st_mtime - older_s
    os.utime(place.file(1), (mtime, mtime))
    reader = place.process(0)
    assert (peers(reader) == counts(r0=(5, 5))) == lives
    place.clock.now += TTL_S  # one of the future lives no longer than any other
    assert peers(reader) == {}


def test_a_process_that_ends_takes_its_load_along_at_once(place):
    reader, writer = place.process(0), place.process(1)
    writer.exchange(counts(r0=(5, 5)), read=False)
    assert peers(reader)
    writer.close()
    writer.close()
    assert not place.file(1).exists()
    assert peers(reader) == {}
    assert writer.exchange(counts(r0=(5, 5)), read=True).peers is None
    assert not place.file(1).exists()


GOOD = {"version": 1, "writer": "w", "rank": 1, "beat": 1, "counts": {"0": [1, 1]}}
BAD = {
    "torn": (json.dumps(GOOD)[:30], "is damaged (no JSON)"),
    "empty": ("", "is damaged (no JSON)"),
    "no mapping": ("[]", "is damaged (no mapping)"),
    "later version": (json.dumps(GOOD | {"version": 2}), "has version 2, this program reads 1"),
    "no version": ("{}", "has version None, this program reads 1"),
    "another's": (json.dumps(GOOD | {"rank": 2}), "is damaged (rank, writer or beat)"),
    "counts": (json.dumps(GOOD | {"counts": [1]}), "is damaged (counts)"),
    "no pair": (json.dumps(GOOD | {"counts": {"0": [1]}}), "is damaged (counts)"),
    "no replica": (json.dumps(GOOD | {"counts": {"-1": [1, 1]}}), "is damaged (counts)"),
    "negative": (json.dumps(GOOD | {"counts": {"0": [1, -1]}}), "is damaged (replica 0 has [1, -1])"),
    "true": (json.dumps(GOOD | {"counts": {"0": [1, True]}}), "is damaged (replica 0 has [1, True])"),
    "endless": (
        json.dumps(GOOD | {"counts": {"0": [1, MAX_COUNT + 1]}}),
        f"(replica 0 has [1, {MAX_COUNT + 1}])",
    ),
    "deep": ("[" * 100_000, "is damaged (no JSON)"),
    "too long": (" " * 1_000_001, "is damaged (no file, or too long)"),
}


@pytest.mark.parametrize("name", BAD)
def test_a_file_that_cannot_be_used_is_kept_and_said_once(place, name):
    content, why = BAD[name]
    place.file(1).write_text(content)
    place.process(2).exchange(counts(r1=(3, 3)), read=False)
    reader = place.process(0)
    reading = reader.exchange({}, read=True)
    assert reading.peers == counts(r1=(3, 3))
    (line,) = reading.news
    assert line.startswith(f"{place.file(1)}: ")
    assert line.endswith(f"{why}; its load is not counted")
    assert reader.exchange({}, read=True).news == ()
    assert place.file(1).read_text() == content
    place.process(1).exchange(counts(r1=(1, 1)), read=False)  # its writer is back
    assert peers(reader) == counts(r1=(4, 4))


def test_what_a_damaged_file_said_before_holds_until_it_expires(place):
    reader, writer = place.process(0), place.process(1)
    writer.exchange(counts(r0=(5, 5)), read=False)
    assert peers(reader)
    place.file(1).write_text("{")
    assert peers(reader) == counts(r0=(5, 5))
    place.clock.now += TTL_S
    assert peers(reader) == {}


@given(
    st.binary(max_size=60)
    | st.recursive(
        st.none() | st.integers(),
        lambda x: st.dictionaries(st.sampled_from(["version", "writer", "rank", "beat", "counts", "0"]), x),
    ).map(lambda x: json.dumps(x).encode())
)
def test_any_content_is_read_or_refused(content):
    try:
        told = parse(content, 0)
    except UnusableError:
        return
    assert all(0 <= number <= MAX_COUNT for pair in told.counts.values() for number in pair)


def test_a_pipe_of_that_name_makes_nobody_wait(place):
    os.mkfifo(place.file(1))
    (line,) = place.process(0).exchange({}, read=True).news
    assert "no file" in line


def test_a_directory_of_that_name_is_refused_and_nothing_stays_open(place):
    place.file(1).mkdir()
    files = place.process(0)
    open_before = len(os.listdir("/proc/self/fd"))
    (line,) = files.exchange({}, read=True).news
    assert "no file" in line
    for _ in range(5):
        files.exchange({}, read=True)
    assert len(os.listdir("/proc/self/fd")) == open_before


def test_names_of_others_are_left_alone(place):
    for name in ("rank_1.json.partial", "rank_01.json", "rank_x.json", "notes.txt"):
        (place.folder / name).write_text("garbage")
    reading = place.process(0).exchange({}, read=True)
    assert (reading.peers, reading.news) == ({}, ())


def test_a_directory_that_is_gone_is_news_once_and_peers_expire(place, tmp_path):
    folder = place.folder = tmp_path / "shared"
    folder.mkdir()
    reader, writer = place.process(0), place.process(1)
    writer.exchange(counts(r0=(5, 5)), read=False)
    assert peers(reader)
    folder.rename(tmp_path / "elsewhere")
    reading = reader.exchange({}, read=True)
    assert [line.partition(": ")[2] for line in reading.news] == [
        "cannot be written (No such file or directory); tried again",
        "cannot be read (No such file or directory); tried again",
    ]
    assert reading.peers == counts(r0=(5, 5))
    place.clock.now += TTL_S
    assert (peers(reader), reader.exchange({}, read=True).news) == ({}, ())
    (tmp_path / "elsewhere").rename(folder)
    writer.exchange(counts(r0=(6, 6)), read=False)
    assert peers(reader) == counts(r0=(6, 6))


def test_two_processes_of_one_rank_are_refused(tmp_path):
    with open_load_files(tmp_path, 0, TTL_S) as first, open_load_files(tmp_path, 1, TTL_S):
        first.exchange({}, read=False)
        with (
            pytest.raises(UserError, match=r"the load of rank 0 there; give each its own executor\.rank"),
            open_load_files(tmp_path, 0, TTL_S),
        ):
            pass
        assert (tmp_path / "rank_0.json").exists()
    assert list(tmp_path.iterdir()) == []


def test_what_a_killed_process_left_is_removed_by_the_next_of_its_rank(tmp_path):
    for name in ("rank_0.json", "rank_0.json.partial", "rank_0.lock"):
        (tmp_path / name).write_text("old")
    with open_load_files(tmp_path, 0, TTL_S):
        assert [path.name for path in tmp_path.iterdir()] == ["rank_0.lock"]


def test_a_directory_that_cannot_be_made_is_refused(tmp_path):
    (tmp_path / "file").touch()
    with (
        pytest.raises(UserError, match=r"cannot be written .*; give another cmlfq_shared_load_dir"),
        open_load_files(tmp_path / "file" / "below", 0, TTL_S),
    ):
        pass
