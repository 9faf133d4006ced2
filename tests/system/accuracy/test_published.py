"""`python -m benchmarks.published`: its output, its refusals, and its errors on a sample of the published rows."""

import json
import statistics
from pathlib import Path

import pytest

from benchmarks.published.__main__ import main
from benchmarks.published.steps import response_lengths
from tests.support.costs import DATA, needs_data

SERVING = """id,model,gpu,tp,load,concurrency,prompt_tokens,output_tokens,latency_ms
fast,Qwen3-8B,H100,1,batch,2,64,16,100
slow,Qwen3-8B,H100,1,batch,2,64,16,200
model,Unknown-9B,H100,1,batch,2,64,16,200
cell,Qwen3-8B,H100,two,batch,2,64,16,200
blank,Qwen3-8B,H100,1,batch,,64,16,200
"""


def simulate(table, folder, *options):
    assert main([str(table), "--json", str(folder / "out.json"), *options]) == 0
    return {row["id"]: row for row in json.loads((folder / "out.json").read_text())["rows"]}


def test_each_row_gets_an_error_or_a_reason(tmp_path, capsys):
    (tmp_path / "any.csv").write_text(SERVING)
    rows = simulate(tmp_path / "any.csv", tmp_path)
    simulated_ms = rows["fast"]["simulated"]["latency_ms"]
    assert 16 * 15e9 / 3.35e9 < simulated_ms < 200  # no faster than reading the weights 16 times
    assert rows["fast"]["error_percent"] == pytest.approx(simulated_ms - 100, abs=0.01)
    assert rows["slow"]["error_percent"] == pytest.approx(simulated_ms / 2 - 100, abs=0.01)
    assert rows["fast"]["assumed"]["max_num_batched_tokens"] == 8192
    for name, reason in (
        ("model", "Unknown-9B"),
        ("cell", "line 5: tp is 'two'"),
        ("blank", "no concurrency"),
    ):
        assert rows[name]["error_percent"] is None
        assert reason in rows[name]["reason"]
    assert "2 of 5 rows simulated" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("text", "options", "said"),
    [
        ("id,model\na,b\n", [], "has none of the columns"),
        ("model,load\na,b\n", [], "no column id"),
        (SERVING, ["--ids", "("], "regular expression"),
        (SERVING, ["--ids", "absent"], "no row's id matches"),
        (SERVING, ["--json", "/no/such/folder/out.json"], "cannot be written"),
    ],
)
def test_bad_input_gets_one_line(tmp_path, capsys, text, options, said):
    (tmp_path / "t.csv").write_text(text)
    assert main([str(tmp_path / "t.csv"), *options]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert said in line


@pytest.mark.parametrize("mean", [30, 400, 3200])
def test_assumed_lengths_have_the_published_mean_and_cap(mean):
    lengths = response_lengths(2048, 32, mean, 4000)
    assert lengths.mean() == pytest.approx(mean, rel=0.01)
    assert lengths.max() <= 4000


class TestPublishedRows:
    pytestmark = needs_data

    @pytest.mark.parametrize(
        ("table", "ids", "limit"),
        [
            ("serving", "^aic.*1024x1024-c(8|32)-tp2", 7),
            ("serving", "^aic.*1024x1024-c(8|32)-tp8", 7),
            ("serving", "a22b-lm-arena-chat-h100", 10),
            ("rl_steps", "^nemo0.5-h100-bf16-(llama|qwen3-30b)", 12),
        ],
    )
    def test_median_absolute_error(self, tmp_path, table, ids, limit):
        rows = simulate(DATA / "published" / f"{table}.csv", tmp_path, "--ids", ids)
        assert statistics.median(abs(row["error_percent"]) for row in rows.values()) <= limit


def test_the_published_loss_by_ngrams_and_the_gains_by_a_draft_and_fp8_are_reproduced(tmp_path, capsys):
    table = Path(__file__).parents[3] / "benchmarks/data/rollout_ratios.csv"
    ids = "think-ngram|think-k3|fp8rl-kv"
    assert main([str(table), "--ids", ids, "--json", str(tmp_path / "errors.json")]) == 0
    errors = [row["error_percent"] for row in json.loads((tmp_path / "errors.json").read_text())["rows"]]
    assert errors == pytest.approx([0] * 3, abs=10)
    assert "3 are right about gain or loss, and 1 of the 1 losses are predicted" in capsys.readouterr().out
