"""Logs as runs leave them: in older forms, restarted, cut off and very large."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from sim.advice.readers.logs import read_log


def line(number, step_s=70.0, more=""):
    return f"step:{number} - timing_s/gen:50.0 - timing_s/update_actor:15.0 - timing_s/step:{step_s}{more}\n"


def log_of(path, text):
    path.write_text(text)
    return read_log(path)


CLEAN = "".join(map(line, range(1, 6)))


def test_verls_file_logger_and_older_names_are_read(tmp_path):
    data = {"timing_s/gen": 50.0, "timing_s/step": 70.0}
    text = "".join(json.dumps({"step": number, "data": data}) + "\n" for number in (1, 2, 3))
    for log in (
        log_of(tmp_path / "metrics.jsonl", text),
        log_of(tmp_path / "cut.jsonl", text + text[:30]),
        log_of(tmp_path / "old.log", CLEAN.replace("timing_s/", "timing/")),
    ):
        assert (log.generation_s, log.step_s) == (50, 70)


@pytest.mark.parametrize(
    ("text", "note"),
    [
        (CLEAN + line(6, "nan"), ""),
        (CLEAN + line(4, 900.0) + line(5), "restart"),
        (CLEAN + line(6)[:-4], "last line"),
        ("".join(line(i, 100.0, " - timing_s/testing:30.0") for i in range(5)), "validation"),
        ("".join(line(i, 100.0, " - timing_s/save_checkpoint:30.0") for i in range(5)), "checkpoints"),
    ],
    ids=["nan", "restart", "cut", "validation", "checkpoints"],
)
def test_flaws_change_no_step_and_are_named(text, note, tmp_path):
    log = log_of(tmp_path / "train.log", text)
    assert set(log.steps_s) == {70}
    assert note in " ".join(log.notes)


def test_stages_make_up_a_step_that_was_not_timed(tmp_path):
    assert log_of(tmp_path / "a.log", "step:1 - timing/gen:50.0 - timing/update_actor:15.0\n").step_s == 65


def test_nan_cells_of_a_table_are_left_out(tmp_path):
    log = log_of(tmp_path / "a.csv", "step,timing_s/step\n1,90\n2,70\n3,NaN\n4,\n5,70\n")
    assert log.steps_s == (70, 70)


def test_a_gigabyte_is_read_in_under_500_mb(tmp_path):
    other = "".join(f" - actor/metric_{i}:0.123456" for i in range(80))
    with (path := tmp_path / "big.log").open("w") as file:
        for number in range(50_000):
            file.write(line(number, more=other) + f"(Worker pid=7) {'a response ' * 180}\n" * 9)
    assert path.stat().st_size > 1e9
    code = (
        "import sys, pathlib; from sim.advice.readers.logs import read_log; "
        "print(read_log(pathlib.Path(sys.argv[1])).step_s, open('/proc/self/status').read().split('VmHWM:')[1])"
    )
    words = [sys.executable, "-c", code, path]
    done = subprocess.run(words, cwd=Path(__file__).parents[4], capture_output=True, text=True, check=True)
    path.unlink()
    step_s, peak_kib = done.stdout.split()[:2]
    print(f"peak: {peak_kib} KiB")
    assert (step_s, int(peak_kib) < 480_000) == ("70.0", True)
