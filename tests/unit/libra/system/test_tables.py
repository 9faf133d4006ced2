"""The table reader: containers and ordinary variants give the clean file's cells, and faults name their place."""

import csv
import gzip
import io
import json
import tempfile
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from libra.core.errors import UserError
from libra.cost.serving.fit import read_points
from libra.system.tables import reader
from libra.system.tables.reader import TableFile, read_table
from libra.system.tables.table import Table
from tests.support.examples import examples

NAMES = ("run_id", "time_s", "tokens")
CLEAN = "run_id,time_s,tokens\n007,0.5,900\nb,1.25,40\n"
RECORDS = [{"run_id": "007", "time_s": 0.5, "tokens": 900}, {"run_id": "b", "time_s": 1.25, "tokens": 40}]
LINES = "".join(json.dumps(record) + "\n" for record in RECORDS)


def parquet(records):
    sink = io.BytesIO()
    pq.write_table(pa.Table.from_pylist(records), sink)
    return sink.getvalue()


def write(folder, content, name="data"):
    (folder / name).write_bytes(content.encode() if isinstance(content, str) else content)
    return folder / name


FORMS = {
    "clean": CLEAN,
    "tabs": CLEAN.replace(",", "\t"),
    "semicolons": CLEAN.replace(",", ";"),
    "pipes": CLEAN.replace(",", "|"),
    "decimal comma": CLEAN.replace(",", ";").replace(".", ","),
    "header case": CLEAN.replace("run_id,time_s,tokens", "Run ID, TIME_S ,Tokens"),
    "bom and crlf": "\ufeff" + CLEAN.replace("\n", "\r\n"),
    "cr": CLEAN.replace("\n", "\r"),
    "utf-16": CLEAN.replace(",", "\t").encode("utf-16"),
    "blank rows": CLEAN.replace("\nb", "\n  \n\nb") + ",,\n",
    "rows of separators": CLEAN + ",,\n , ,\n",
    "title": "Runs, as exported,\n,,\n".replace(", as", " as") + CLEAN,
    "title after blank lines": "\n\nRuns\n\n" + CLEAN,
    "title with a line break": '"Runs\nof May",,\n' + CLEAN,
    "sep line": "sep=;\n" + CLEAN.replace(",", ";"),
    "trailing separators": CLEAN.replace("\n", ",,\n"),
    "index column": ",run_id,time_s,tokens\n0,007,0.5,900\n1,b,1.25,40\n",
    "quotes after spaces": '"run_id", "time_s", "tokens"\n"007", "0.5", "900"\n"b", "1.25", "40"\n',
    "huge cell": f"run_id,time_s,tokens,text\n007,0.5,900,{'x' * 300_000}\n \nb,1.25,40,\n",
    "csv.gz": gzip.compress(CLEAN.encode()),
    "jsonl": LINES,
    "jsonl with bom": "\ufeff" + LINES + " \n",
    "jsonl.gz": gzip.compress(LINES.encode()),
    "numbers as text": LINES.replace("900", '"900"'),
    "json": json.dumps(RECORDS),
    "indented json": json.dumps(RECORDS, indent=2),
    "indented objects": "\n".join(json.dumps(record, indent=2) for record in RECORDS),
    "parquet": parquet(RECORDS),
    "parquet.gz": gzip.compress(parquet(RECORDS)),
}


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("known", [(), NAMES])
def test_every_form_gives_the_clean_cells(tmp_path, form, known):
    path = write(tmp_path, FORMS[form])
    table = read_table(path, known)
    assert list(table.text("run_id")) == ["007", "b"]
    assert table.floats("time_s", required=True).tolist() == [0.5, 1.25]
    assert table.ints("tokens").tolist() == [900, 40]
    first = TableFile(path, known).read({"id": "run_id"}, limit=1)
    assert list(first.text("id")) == ["007"]


def test_known_names_find_the_header_below_a_full_row(tmp_path):
    table = read_table(write(tmp_path, "Exported,by,hand\n" + CLEAN.replace("40", "x")), NAMES)
    with pytest.raises(UserError, match="line 4, column tokens: 'x' is not a number"):
        table.ints("tokens")


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ('time_s,tokens,note\n1,2,"open\n3,4,b\n', "line 2: a quote is never closed"),
        ("time_s;tokens\n1;1.000\n", "line 2, column tokens: '1.000' may have a thousands separator"),
        ("time_s\ttokens\n1\t1,000\n", "line 2, column tokens: '1,000' may have a thousands separator"),
        ("time_s;tokens\n1,250;1\n", "line 2, column time_s: '1,250' is not a number; write it like 1234.5"),
        ("time_s;tokens\n1.250;1\n0,5;1\n", "line 3, column time_s: '0,5' is not a number"),
        ('time_s,tokens\n"0,5",1\n', "line 2, column time_s: '0,5' is not a number"),
        (CLEAN + "c,1,2,3\n", "line 4: 4 fields under 3 column names"),
        (LINES + '\n{"time_s": 1, "tokens": "many"}\n', "line 4, column tokens: 'many' is not a number"),
        (LINES + '{"time_s": 1}\n', "line 3, column tokens: is empty"),
        (LINES + '{"time_s": \n', "line 3: is not JSON"),
        (LINES + "[1]\n", "line 3: is not a JSON object"),
        (json.dumps(RECORDS, indent=1)[:-1], "line 12: is not JSON .the array is not closed"),
        (json.dumps(RECORDS, indent=1).replace("1.25", "1.25 2"), "line 9: is not JSON"),
        (json.dumps([*RECORDS, {"time_s": 1, "tokens": -1}]), "record 3, column tokens: -1 is below 0"),
        (parquet([*RECORDS, {"time_s": None, "tokens": 1}]), "row 3, column time_s: is empty"),
        ("[]", "no records"),
        (gzip.compress(CLEAN.encode())[:-9], "the gzip file is damaged"),
        (b"PK\x03\x04", "is a zip archive, such as an Excel workbook or a PyTorch .pt file; save it as CSV"),
        ("version https://git-lfs.github.com/spec/v1\n", "is a Git LFS pointer"),
        (bytes(range(128, 256)), "line 1: not UTF-8 text"),
    ],
    ids=range(20),
)
def test_a_fault_is_one_line_with_its_place(tmp_path, content, message):
    def read():
        table = read_table(write(tmp_path, content))
        return table.floats("time_s", required=True), table.ints("tokens")

    with pytest.raises(UserError, match=message) as caught:
        read()
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize("form", ["clean", "jsonl", "json"])
def test_a_limit_stops_before_the_rest_of_the_file(tmp_path, form):
    path = write(tmp_path, FORMS[form].removesuffix("]").encode() + b"\xff broken")
    assert TableFile(path).read(limit=2).num_rows == 2
    with pytest.raises(UserError):
        read_table(path)


def test_json_keys_and_types_may_change_late_in_a_file(tmp_path):
    records = [{"n": 1, "id": 1}] * 5000 + [{"n": 0.5, "id": "x", "late": {"value": 3}}]
    path = write(tmp_path, "".join(json.dumps(record) + "\n" for record in records))
    table = TableFile(path).read({"n": "n", "id": "id", "value": "late.value", "absent": "absent"})
    assert table.floats("n", required=True)[-2:].tolist() == [1, 0.5]
    assert table.codes("id")[0] == ["1", "x"]
    assert np.array_equal(table.floats("value", required=False)[-2:], [np.nan, 3], equal_nan=True)
    assert "absent" not in table.columns


@pytest.mark.parametrize("block", [1, 2, 3, 7])
def test_json_values_may_straddle_blocks(tmp_path, monkeypatch, block):
    monkeypatch.setattr(reader, "_BLOCK_CHARS", block)
    values = [{"a": [True, None, -1.5e-3], "text": 'é"\\\U0001f600' * 9}, [], {"b": {}}]
    path = write(tmp_path, json.dumps(values, indent=1))
    assert [value for _, value in TableFile(path).values()] == values


cells = st.text(alphabet='a1 ,;"\n\té', max_size=4)


@settings(max_examples=examples(150), deadline=None)
@given(st.lists(st.tuples(cells, cells, cells), max_size=6), st.sampled_from(",;\t"))
def test_the_fast_and_the_line_by_line_reader_agree_with_what_was_written(rows, separator):
    rows = [*rows, ("x", "y", "z")]
    text = io.StringIO()
    csv.writer(text, delimiter=separator).writerows([NAMES, *rows])
    want = [tuple(cell.strip() for cell in row) for row in rows if "".join(row).strip()]
    with tempfile.TemporaryDirectory() as folder:
        file = TableFile(write(Path(folder), text.getvalue()), NAMES)
        fast, slow = file.read(), file.read(limit=99)
        assert list(fast.lines) == list(slow.lines)
    for table in (fast, slow):
        assert list(zip(*table.columns.values(), strict=True)) == want


GRID = (
    "kind,batch,prompt_tokens,output_tokens,value_s,aux1,aux2\n"
    "decode,8,1000,100,0.0125,1.5,\nprefill,1,2000,1,0.25,0.24,0.3\n"
)


@pytest.mark.parametrize(
    "content",
    [
        GRID.replace(",", "\t"),
        GRID.replace(",", ";").replace(".", ","),
        GRID.replace("kind,batch", "Kind,BATCH"),
        f"Measured in May,,,,,,\n\n{GRID}  \n,,,,,,\n",
        gzip.compress(GRID.encode()),
    ],
    ids=range(5),
)
def test_calibration_grids_are_read_in_the_same_forms(tmp_path, content):
    points = read_points(write(tmp_path, content))
    assert (points.decode, points.prefill) == ([(8, 8400.0, 0.0125)], [(2000, 0.25)])


def test_a_table_is_built_from_lists():
    table = Table(Path("x.csv"), {"n": ["1", "x"]}, [2, 5])
    assert table.columns["n"] == ["1", "x"]
    with pytest.raises(UserError, match=r"x\.csv, line 5, column n: 'x' is not a number"):
        table.ints("n")
