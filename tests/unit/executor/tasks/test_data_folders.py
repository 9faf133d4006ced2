"""Every table in a data folder is read or refused by name, and a held-out one is trained on only if it is named."""

import gzip
import io

import pandas as pd
import pytest

from executor.tasks.datasets.loading import load
from libra.core.errors import UserError
from libra.system.tables.folders import split_notes

FORMATS = (".jsonl", ".jsonl.gz", ".json", ".csv", ".tsv.gz", ".parquet")


def write(path, word):
    frame = pd.DataFrame({"prompt": [f"{word} {i}?" for i in range(4)], "answer": 7})
    name, out = path.name.removesuffix(".gz"), io.BytesIO()
    if name.endswith(".parquet"):
        frame.to_parquet(out)
    elif name.endswith("sv"):
        frame.to_csv(out, sep="," if name.endswith(".csv") else "\t")
    else:
        frame.to_json(out, orient="records", lines=name.endswith("l"))
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(gzip.compress(out.getvalue()) if path.suffix == ".gz" else out.getvalue())


def trained(path):
    split_notes(path)
    return {word for word, _ in load(path, lambda row: row.text("prompt").split()).items}


def test_tables_of_all_formats_are_read_and_the_test_file_is_not(tmp_path):
    for suffix in FORMATS:
        write(tmp_path / f"train{suffix}", suffix)
    write(tmp_path / "test.jsonl", "test")
    (tmp_path / "._train.jsonl").write_bytes(b"\0\5\26\7")
    (tmp_path / "README.md").write_text("# Data")
    assert trained(tmp_path) == set(FORMATS)


@pytest.mark.parametrize("name", ["holdout", "held-out", "data_heldout", "mathTest", "devset", "val2"])
def test_a_held_out_file_is_trained_on_only_if_it_is_named(tmp_path, name):
    write(tmp_path / f"{name}.jsonl", "held")
    for path in (tmp_path, tmp_path / "*.jsonl"):
        with pytest.raises(UserError, match=f"has only held-out files .{name}.jsonl"):
            trained(path)
    write(tmp_path / "train.jsonl", "train")
    assert trained(tmp_path) == trained(tmp_path / "*.jsonl") == {"train"}
    assert trained(tmp_path / f"{name}.jsonl") == trained(tmp_path / f"{name}*") == {"held"}


@pytest.mark.parametrize("suffix", FORMATS[1:])
@pytest.mark.parametrize("stem", ["train", "export"])
def test_two_formats_of_the_same_rows_are_refused(tmp_path, stem, suffix):
    write(tmp_path / "train.jsonl", "same")
    write(tmp_path / f"{stem}{suffix}", "same")
    with pytest.raises(UserError, match="4 of its 4 rows are also in") as error:
        trained(tmp_path)
    assert all(name in str(error.value) for name in ("train.jsonl", stem + suffix))


@pytest.mark.parametrize(
    ("name", "start"),
    [
        ("b.xlsx", b"PK\3\4"),
        ("b.jsonl.zst", b"\x28\xb5\x2f\xfd"),
        ("b.arrow", b"ARROW1"),
        ("more/b.csv", b"a,b"),
    ],
)
def test_a_table_that_is_not_read_is_named(tmp_path, name, start):
    write(tmp_path / "a.jsonl", "a")
    (tmp_path / name).parent.mkdir(exist_ok=True)
    (tmp_path / name).write_bytes(start)
    with pytest.raises(UserError, match=name):
        trained(tmp_path)
