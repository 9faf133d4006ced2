"""Data sets of the user: what is read, what is refused, and that the first bad row is named."""

import gzip
import json

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from executor.tasks.datasets.loading import load
from executor.tasks.datasets.rows import LeftOut
from libra.core.errors import UserError


def problem(row):
    text = row.text("question")
    if len(text) > 50:
        raise LeftOut("too long")
    return text, row.text("truth.answer")


def rows(count, answer="4"):
    return [{"question": f"q{i}?", "truth": {"answer": answer}} for i in range(count)]


def write_lines(path, values):
    path.write_text("".join(json.dumps(value) + "\n" for value in values))
    return path


def write_parquet(path, values):
    pq.write_table(pa.Table.from_pylist(values), path)
    return path


def read(path, **options):
    return load(path, problem, key=lambda item: item[0], **options)


@pytest.mark.parametrize("write", [write_lines, write_parquet])
def test_both_formats_give_the_same_tasks_and_counts(tmp_path, write):
    path = write(
        tmp_path / f"a{'.jsonl' if write is write_lines else '.parquet'}", [*rows(3), *rows(2), *rows(1, "5")]
    )
    loaded = read(path)
    assert loaded.items == (("q0?", "4"), ("q1?", "4"), ("q2?", "4"))
    assert loaded.summary == f"{path}: 6 rows, 3 tasks; left out: 2 repeated, 1 contradictory"


CSV = 'question,truth.answer\n"q0, or?",4\nq1?,5\n'
LINES = '{"question": "q0, or?", "truth": {"answer": "4"}}\n{"question": "q1?", "truth": {"answer": 5}}\n'


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("bom.JSONL", ("\ufeff" + LINES).encode()),
        ("lines.txt", LINES.encode()),
        ("a.jsonl.gz", gzip.compress(LINES.encode())),
        ("a.json", json.dumps([json.loads(line) for line in LINES.splitlines()], indent=2).encode()),
        ("a.csv", CSV.encode()),
        ("titled.csv", f"My tasks,\n,\n{CSV.replace('question', 'Question')}  \n,\n".encode()),
        ("a.tsv", b'question\ttruth\nq0, or?\t{"answer": 4}\nq1?\t{"answer": 5}\n'),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_every_container_gives_the_same_tasks(tmp_path, name, content):
    (tmp_path / name).write_bytes(content)
    assert read(tmp_path / name).items == (("q0, or?", "4"), ("q1?", "5"))


def test_a_folder_s_tables_are_read_without_its_metadata(tmp_path):
    (tmp_path / "train.csv").write_text(CSV)
    (tmp_path / "test.csv").write_text(CSV.replace("q1", "held out"))
    (tmp_path / "dataset_info.json").write_text('{"splits": 2}')
    assert [question for question, _ in read(tmp_path).items] == ["q0, or?", "q1?"]
    write_lines(tmp_path / "train.jsonl", rows(1))
    assert [question for question, _ in read(tmp_path).items] == ["q0, or?", "q1?", "q0?"]


def test_a_folder_is_read_shard_by_shard(tmp_path):
    write_parquet(tmp_path / "train-1.parquet", rows(3)[2:])
    write_parquet(tmp_path / "train-0.parquet", rows(2))
    (tmp_path / "README.md").write_text("about")
    assert [question for question, _ in read(tmp_path).items] == ["q0?", "q1?", "q2?"]


BAD_LINES = [
    (b'{"question": "", "truth": {"answer": 4}}', "question is empty"),
    (b'{"question": " \\n", "truth": {"answer": 4}}', "question is empty"),
    (b'{"question": null}', "question is null, not text"),
    (b'{"question": ["a"]}', "question is list, not text"),
    (b'{"text": "a", "id": 4}', "has no column question (it has text, id)"),
    (b'{"question": "a"}', "has no column truth.answer (it has question)"),
    (b'{"question": "a", "truth": 4}', "has no column truth.answer"),
    (b'{"question": "caf\xe9"}', "is not UTF-8 (byte 18 of the line is 0xe9)"),
    (b'{"question": "\\ud800"}', "question cannot be written as UTF-8"),
    (b'{"question": ', "is not JSON"),
    (b"[1]", "is not a JSON object"),
]


@pytest.mark.parametrize(("line", "reason"), BAD_LINES)
def test_the_first_row_that_cannot_be_used_is_named(tmp_path, line, reason):
    path = write_lines(tmp_path / "a.jsonl", rows(2))
    with path.open("ab") as file:
        file.write(b"\n" + line + b"\n" + line + b"\n")
    with pytest.raises(UserError) as refused:
        read(path)
    assert str(refused.value).startswith(f"{path}:4: {reason}")
    assert "; 2 of 4 rows cannot be used: fix them, or set workload.environment.skip_bad_rows: true" in str(
        refused.value
    )
    assert "\n" not in str(refused.value)
    going_on = read(path, skip_bad_rows=True)
    assert len(going_on.items) == 2
    assert f"left out: 2 unusable; the first unusable row is {path}:4: {reason}" in going_on.summary


def test_a_parquet_text_that_is_no_utf8_is_named_by_its_row(tmp_path):
    texts = pa.array([b"fine", b"caf\xe9", b"good"], pa.binary()).view(pa.string())
    answers = pa.array([{"answer": "4"}] * 3)
    path = tmp_path / "a.parquet"
    pq.write_table(pa.table({"question": texts, "truth": answers}), path)
    with pytest.raises(
        UserError, match=r"a.parquet row 2: is not UTF-8 \(byte 4 of a text is 0xe9\); 1 of 3 rows"
    ):
        read(path)


@pytest.mark.parametrize(
    ("name", "content", "reason"),
    [
        ("none.jsonl", None, "no such file"),
        ("a.csv", b"question\n", r"has no task \(no row\)"),
        ("a.xlsx", b"PK\x03\x04", "is a zip archive, .*; save it as CSV"),
        ("a.parquet", b"no parquet", "cannot be read as Parquet after row 0"),
        ("a.parquet", b"", "cannot be read as Parquet after row 0"),
        ("a.jsonl", b"", r"has no task \(no row\)"),
        ("a.jsonl", json.dumps({"question": "w" * 51}).encode(), r"has no task \(1 too long\)"),
        ("a.jsonl", b'{"text": 1}', "name a data set with these columns"),
    ],
)
def test_what_is_no_data_set_is_refused_in_one_line(tmp_path, name, content, reason):
    if content is not None:
        (tmp_path / name).write_bytes(content)
    with pytest.raises(UserError, match=reason) as refused:
        read(tmp_path / name, skip_bad_rows=True)
    assert "\n" not in str(refused.value)


def test_an_empty_folder_is_refused(tmp_path):
    with pytest.raises(UserError, match="this folder has no"):
        read(tmp_path)
