"""Seeds that all give the same run are one sample, so they give no interval and no verdict."""

import random
from math import isnan

import pytest

import sim
from libra.core.errors import ResultWarning
from libra.workloads.request_trace import RequestTraceWorkload
from libra.workloads.turn_table import TurnTableWorkload
from sim.results.judging import copies_warning, seeds_are_copies
from sim.results.regret import regrets
from sim.results.sweep_text import duels

ARMS = ["round_robin", "least_connections"]
WARNING = (
    "every seed gave the same run, so there is no interval and no verdict; to draw from the trace by seed"
)


@pytest.fixture
def job(tmp_path):
    draw = random.Random(1)
    rows = [f"t{n},0,500,{int(draw.lognormvariate(5.5, 0.8))}" for n in range(96)]
    (tmp_path / "trace.csv").write_text("\n".join(["trajectory_id,turn,prompt_tokens,output_tokens", *rows]))
    return {
        "name": "trace",
        "hardware_config": "H100",
        "model_arch_config": "Qwen3-0.6B",
        "cluster": {"num_nodes": 1, "gpus_per_node": 4},
        "train_gpus": 0,
        "n_samples": 1,
        "max_concurrent_rollouts": 32,
        "cost": {"profile": "generic"},
        "heterogeneous_rollout": {"instances": [{"tp": 1, "count": 4}]},
        "workload": {"kind": "turns", "path": str(tmp_path / "trace.csv"), "order": "file"},
    }


def test_a_trace_in_file_order_gives_no_interval_and_no_verdict_anywhere(job):
    with pytest.warns(ResultWarning, match=WARNING):
        sweep = sim.sweep(job, ARMS, seeds=3, record="summary")
    row = sweep.comparison().iloc[0]
    assert abs(row["difference [%]"]) > 0.1
    assert (row["verdict"], row["interval"], isnan(row["low [%]"])) == ("undecided", "none", True)
    assert {duel.outcome for duel in duels(sweep)} == {"undecided"}
    assert {each.to_bound[0].method for each in regrets(sweep)} == {"none"}
    for text in (str(sweep), sweep._repr_html_(), sweep.report(sweep.directory).read_text()):
        assert " ".join(text.split()).count(WARNING) == 1
        assert "run more seeds for a verdict" not in text
    for figure in (sweep.plot_differences(), sweep.plot_throughput()):
        texts = [each.get_text() for each in figure.findobj(lambda artist: hasattr(artist, "get_text"))]
        assert any(text.endswith("so no interval") for text in texts)
        assert not any(text.endswith((", better", ", worse")) for text in texts)


def test_the_advice_gives_seeds_that_differ(job):
    sweep = sim.sweep(job, ARMS, seeds=3, record="summary", set={"workload.order": "shuffle"})
    (row,) = sweep.differences()
    assert row.low_percent < row.high_percent
    assert "the same run" not in str(sweep)


def test_a_search_does_not_confirm_its_winner_on_copies(job, tmp_path, capsys):
    job |= {"train_gpus": 2, "batch_size": 16, "total_steps": 2}
    job |= {"heterogeneous_rollout": {"instances": [{"tp": 1, "count": 2}]}}
    found = sim.search(
        job, candidates=4, seeds=2, choices=False, static=True, out=tmp_path / "out"
    ).confirmation
    out, err = capsys.readouterr()
    assert found["verdict"] == "undecided"
    assert WARNING in found["caveat"]
    assert err.count(WARNING) == 1
    assert ("95 %" in out, "fresh seeds" in out) == (False, False)


def test_seeds_are_copies_only_if_neither_arm_changes():
    slow, fast = {"makespan_s": 2.0}, {"makespan_s": 1.0}
    assert seeds_are_copies([(slow, fast)] * 2)
    assert not seeds_are_copies([(slow, fast)])
    assert not seeds_are_copies([(slow, fast), (slow, slow)])
    assert not seeds_are_copies([(slow, fast), (fast, fast)])


@pytest.mark.parametrize(
    "workload", [RequestTraceWorkload(path="a.csv"), TurnTableWorkload(path="a.csv", order="shuffle")]
)
def test_shuffling_is_not_advised_where_it_would_not_help(workload):
    assert "shuffle" not in copies_warning(workload)
