"""The built-in tasks read their files in the forms in which their authors publish them."""

import io
import json
import tarfile

import pytest

from executor.tasks.builtin.math_tasks import DapoMath, Gsm8k
from executor.tasks.builtin.search_r1 import SearchR1
from executor.tasks.datasets.__main__ import write_index
from executor.tasks.datasets.corpus import read_corpus
from libra.config.document import mapping_document
from libra.config.tasks.questions import DapoMathConfig, Gsm8kConfig, SearchR1Config
from libra.core.errors import UserError
from libra.job.resolve import resolve
from tests.support.fake_run import write_model
from tests.support.scripted import read_rows, search_task, train, write_rows

PAGES = "".join(
    json.dumps({"id": str(i), "contents": f'"Page {i}"\nText.'}) + "\n" for i in range(5)
).encode()


def pack(path, files, mode="w", form=tarfile.GNU_FORMAT):
    with tarfile.open(path, mode, format=form) as archive:
        for name, content in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))
    return path


@pytest.mark.parametrize(
    ("name", "mode", "form"),
    [("wiki-18.jsonl", "w", tarfile.GNU_FORMAT), ("wiki-18.jsonl.gz", "w:gz", tarfile.PAX_FORMAT)],
)
def test_a_packed_corpus_is_indexed_and_nothing_is_unpacked(tmp_path, name, mode, form):
    (folder := tmp_path / "data").mkdir()
    corpus = pack(folder / name, {"../wiki_dump.jsonl": PAGES, "._wiki_dump.jsonl": b"\0"}, mode, form)
    index = write_index(corpus, folder / "wiki.sqlite")
    assert [page.title for page in read_corpus(corpus)] == [f"Page {i}" for i in range(5)]
    assert set(tmp_path.rglob("*")) == {folder, corpus, index}


@pytest.mark.parametrize(
    ("files", "kept_bytes", "message"),
    [
        (
            {"a.jsonl": PAGES, "b/c.jsonl": PAGES},
            None,
            r"archive of 2 files \('a.jsonl', 'b/c.jsonl'\); unpack it",
        ),
        ({"a.csv": b"title,text\na,b\n"}, None, "archive of 'a.csv', which is not JSON; unpack it"),
        ({"a.jsonl": PAGES}, 600, "the tar archive is damaged"),
    ],
)
def test_another_archive_is_refused(tmp_path, files, kept_bytes, message):
    corpus = pack(tmp_path / "wiki.jsonl", files)
    corpus.write_bytes(corpus.read_bytes()[:kept_bytes])
    with pytest.raises(UserError, match=message):
        write_index(corpus, tmp_path / "wiki.sqlite")
    assert list(tmp_path.iterdir()) == [corpus]


def test_search_data_may_have_a_column_named_answer(tmp_path):
    search_task(tmp_path)
    write_rows(tmp_path / "q.jsonl", [{"question": "Who?", "answer": ["Eiffel", "Gustave Eiffel"]}])
    config = SearchR1Config(data_path=str(tmp_path / "q.jsonl"), corpus_path=str(tmp_path / "c.jsonl"))
    assert SearchR1(config).tasks[0].meta == {"golden": ("Eiffel", "Gustave Eiffel")}


@pytest.mark.parametrize(
    "make",
    [
        lambda path: SearchR1(SearchR1Config(data_path=path, corpus_path=path)),
        lambda path: DapoMath(DapoMathConfig(data_path=path)),
        lambda path: Gsm8k(Gsm8kConfig(data_path=path)),
    ],
)
@pytest.mark.parametrize(
    ("row", "key"),
    [({"prompt": "Who?", "gold": "1"}, "answer"), ({"query": "Who?", "answer": "#### 1"}, "prompt")],
)
def test_other_columns_are_refused_with_the_key_that_maps_them(tmp_path, make, row, key):
    write_rows(tmp_path / "q.jsonl", [row])
    with pytest.raises(UserError, match=f"workload.environment.columns.{key} names another"):
        make(str(tmp_path / "q.jsonl"))


def test_the_short_key_model_works_beside_a_built_in_task(tmp_path):
    model = str(write_model(tmp_path / "model"))
    job = {"model": model, "workload": {"kind": "environment", "environment": {"kind": "dapo_math"}}}
    cluster = {"hardware_config": "H100", "cluster": {"num_nodes": 1, "gpus_per_node": 1}}
    assert resolve(mapping_document(job | cluster), {}).executor.model_path == model


def evaluate(folder, *sets):
    """Of two questions in 6 and 2 rows, the model answers the first."""
    rows = [{"question": "who built it?", "answer": "Eiffel"}] * 6 + [
        {"question": "where?", "answer": "Paris"}
    ] * 2
    write_rows(folder / "test.jsonl", rows)
    evaluation = "executor.evaluation={data_path: test.jsonl, temperature: 1.0}"
    run = train(
        folder, search_task(folder), lambda prompt, turn: "<answer>Eiffel</answer>", evaluation, *sets
    )
    assert run.outcome.error is None
    return run, read_rows(run.root / "eval.jsonl")[-1]


def test_repeated_evaluation_rows_are_all_played_but_count_once_in_the_error(tmp_path):
    for steps in (1, 2):
        run, row = evaluate(tmp_path, f"total_steps={steps}")
        assert (row["version"], row["num_tasks"], row["reward_mean"], row["curve"]) == (steps, 8, 0.75, 0)
        assert row["reward_stderr"] == pytest.approx(0.5)
        assert "8 evaluation rows repeat 2 questions, and each row is a task" in run.said


def test_a_repeated_row_is_played_once_at_temperature_0(tmp_path):
    _, row = evaluate(tmp_path, "executor.evaluation.temperature=0")
    assert (row["num_tasks"], row["reward_mean"]) == (2, 0.5)


def test_a_run_of_an_earlier_release_keeps_its_evaluation_rows(tmp_path):
    run, _ = evaluate(tmp_path)
    known = json.loads((run.root / "run.json").read_text())
    del known["evaluates_repeats"]
    (run.root / "run.json").write_text(json.dumps(known))
    for steps in (2, 3):
        _, row = evaluate(tmp_path, f"total_steps={steps}")
        assert (row["version"], row["num_tasks"], row["reward_mean"]) == (steps, 2, 0.5)
