"""A record beyond a limit is refused with its place, and text below the limits is read in linear time."""

import json
import subprocess
import sys

import pytest

from benchmarks.speed.readers import BEYOND_LIMITS, CHECK, MAX_REFUSAL_MB, REPEATED_TAGS, write_beyond_limit
from libra.config.document import load_document
from libra.system.tables import streams
from libra.workloads.check import check_trace
from tests.system.tiny import write_experiment


@pytest.mark.skipif(sys.platform != "linux", reason="reads the peak memory from /proc")
@pytest.mark.parametrize("name", BEYOND_LIMITS)
def test_a_record_beyond_a_limit_is_refused_in_little_memory(tmp_path, name):
    path = write_beyond_limit(tmp_path, name)
    done = subprocess.run([sys.executable, "-c", CHECK, path], capture_output=True, text=True)
    assert done.returncode == 2, done.stderr
    assert done.stderr.startswith(f"error: {path}, line {BEYOND_LIMITS[name].line}: ")
    assert "which is the limit" in done.stderr
    assert int(done.stdout) < MAX_REFUSAL_MB * 1000


def test_a_long_and_deep_record_within_the_limits_is_read(tmp_path):
    content = "word " * (streams.PIECE_CHARACTERS // 2)
    for _ in range((streams.MAX_DEPTH - 3) // 2):
        content = [{"content": content}]
    messages = [{"role": "user", "content": content}, {"role": "assistant", "content": "Yes."}]
    (tmp_path / "log.jsonl").write_text(2 * (json.dumps({"messages": messages}) + "\r\n"))
    assert check_trace(tmp_path / "log.jsonl").num_trajectories == 2


@pytest.mark.parametrize("tag", REPEATED_TAGS)
def test_a_response_that_repeats_a_tag_is_one_turn(tmp_path, tag):
    """In quadratic time, each of these would take many minutes."""
    row = {"input": "q", "output": "</think>\nAI: M`" + tag * 20_000, "score": 0, "step": 1}
    (tmp_path / "1.jsonl").write_text(json.dumps(row))
    assert check_trace(tmp_path / "1.jsonl").num_turns == 1


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_job_is_the_same_in_each_encoding(tmp_path, encoding):
    job = write_experiment(tmp_path, {"description": "Größe"})
    wanted = load_document(job).tree
    job.write_bytes(job.read_text().replace("\n", "\r\n").encode(encoding))
    assert load_document(job).tree == wanted
