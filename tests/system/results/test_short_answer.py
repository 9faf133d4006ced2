"""A printed result has one table and ends with its verdict and cause. Progress never reaches a log."""

import io
import re
import sys
from pathlib import Path

import pytest

import sim
from sim.cli.main import main
from sim.results import progress
from sim.results.explaining.explanation import cause
from tests.system.tiny import write_experiment
from tools.examples import missing_output, section

ROOT = Path(__file__).resolve().parents[3]
VARIED = {
    "workload": {"kind": "preset", "preset": "dapo_math", "num_prompts": 16, "length_scale": 0.1},
    "batch_size": 16,
    "n_samples": 4,
    "sweep": {"seeds": 3, "axes": {"max_concurrent_rollouts": [4, 32]}},
}


def squeezed(text):
    return " ".join(text.split())


def num_tables(text):
    return len(re.findall(r"(?m)^-+(  -+)+$", text))


def spent(tokens=100, gpus=1, **seconds):
    """Return the metrics of a run that spent these GPU seconds."""
    total_s = sum(seconds.values())
    shares = {f"gpu_{part}_share": each / total_s for part, each in seconds.items()}
    return shares | {"gpu_time_s": total_s, "makespan_s": total_s / gpus, "trained_output_tokens": tokens}


@pytest.mark.parametrize(
    ("arm", "metric", "expected"),
    [
        (
            spent(generation=70, trainer_wait=10),
            "makespan_s",
            "It uses 20.0 % less GPU time, through less waiting in the trainer (-30.0 GPU-s), despite more "
            "generation (+10.0 GPU-s).",
        ),
        (
            spent(generation=59, trainer_wait=60),
            "makespan_s",
            "It uses 19.0 % more GPU time, through more waiting in the trainer (+20.0 GPU-s).",
        ),
        (
            spent(tokens=200, generation=120, trainer_wait=40),
            "trained_tokens_per_s",
            "It uses 20.0 % less GPU time per token, through less waiting in the trainer (-20.0 GPU-s).",
        ),
        (
            spent(gpus=2, generation=60, trainer_wait=40),
            "makespan_s",
            "It has 2 GPUs against 1, and uses the same GPU time.",
        ),
        ({"makespan_s": 1.0}, "makespan_s", ""),
    ],
)
def test_the_cause_is_where_the_gpu_time_went(arm, metric, expected):
    assert cause([(spent(generation=60, trainer_wait=40), arm)], metric) == expected


def test_the_manuals_sweep_is_short_and_explains_its_win_by_less_waiting(tmp_path, monkeypatch, capsys):
    router, script, _ = blocks = section("docs/how-to/policies.md", "Move a long response")
    code = script.text.replace("from rebalance import Rebalance", router.text).partition("sweep.plot_steps")[
        0
    ]
    (tmp_path / "short_example.py").write_text(code)
    monkeypatch.syspath_prepend(tmp_path)
    sweep = __import__("short_example").sweep
    out, err = capsys.readouterr()
    assert (len((out + err).splitlines()) <= 17, num_tables(out)) == (True, 1)
    ending = r"seeds\): better\. Across the uncertain costs, the difference is \S+ to \S+ %\."
    ending += r" It uses \S+ % less GPU time, through less waiting in the replicas [^:]*\)\."
    ending += r" The gain may not last on a better layout: [^:]* of a search\."
    assert re.search(f"{ending}$", squeezed(out))
    assert missing_output(blocks, out) == []
    assert re.search(f"{ending}</p>$", sweep._repr_html_())
    assert ("hit rate" in out, "regret" in out) == (False, False)


def test_the_sweep_quickstart_prints_at_most_thirty_lines(tmp_path, capsys):
    assert main(["sweep", "quickstart", "--out", str(tmp_path)]) == 0
    printed = "".join(capsys.readouterr())
    assert len(printed.splitlines()) <= 30
    assert squeezed(printed).count("against 2 x TP 4 and 8 training GPUs") == 1
    assert "untuned differs from hand_tuned only in the placement (4 x TP 2 and 8 training GPUs)" in printed
    assert "the planner (runtime_reconfigure_training: true) and the placement" in squeezed(printed)
    assert printed.count("no verdict") == 1


def test_the_result_ends_with_the_cause_and_its_flag_has_the_rest(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "stdout", both := io.StringIO())
    monkeypatch.setattr(sys, "stderr", both)
    out = tmp_path / "out"
    assert (
        main(
            ["sweep", str(write_experiment(tmp_path, VARIED)), f"--out={out}", "--jobs=1", "--record=summary"]
        )
        == 0
    )
    sweep, short = sim.reopen(out), both.getvalue()
    reason = sweep.cause(*sweep.differences()[0].points)
    assert "less GPU time" in reason
    result, paths = short.split("\nreport: ")
    assert re.fullmatch(r".*report.html\n6 cells done, .*\n", paths)
    assert (squeezed(result).endswith(reason), num_tables(short), "\r" in short) == (True, 1, False)
    assert reason in (out / "report.html").read_text()
    assert main(["report", str(out), "--details"]) == 0
    for moved in ("moved most:", "bottleneck of", "training data of", "costs: engine steps", "Student t"):
        assert (moved in short, moved in both.getvalue()) == (False, True)


def test_a_search_begins_with_its_winner_and_ends_with_its_command(tmp_path, capsys):
    found = sim.search(
        write_experiment(tmp_path, VARIED), candidates=3, seeds=3, choices=False, out=tmp_path / "out"
    )
    out, err = capsys.readouterr()
    assert out.startswith(f"winner: {found.winner}\n")
    assert str(found).endswith(out.rstrip())
    parts = [
        "against the experiment as given",
        "workload: ",
        "causes: ",
        "verdict: better; the gain is",
        "best.yaml",
    ]
    places = [out.index(each) for each in parts]
    assert places == sorted(places)
    assert out.splitlines()[-1].startswith(f"To simulate the winner, run `libra run {found.job}`")
    assert "verdict: better" in found._repr_html_()
    assert (num_tables(out), "\r" in err, "training data:" in out) == (1, False, False)
    details = squeezed(found.details())
    assert "less GPU time" in details
    assert "Across the uncertain costs" in details
    policies = r"its router (least_connections|weighted|cmlfq_cost), and its admission policy \w+ "
    assert re.search(rf"its trainer is [^,]*DP \d+, {policies}", details)
    rates = found.confirmation["winner_tokens_per_s"]
    assert f"on 3 fresh seeds ({min(rates):,.0f} to {max(rates):,.0f})" in out
    assert "training data:" in found.details()
    assert all(setup in found.details() for setup in found.ranking.index)


@pytest.mark.parametrize("where", ["terminal", "notebook", "log"])
def test_progress_shows_only_where_somebody_watches(tmp_path, monkeypatch, where):
    members = {"isatty": lambda _: where == "terminal", "__module__": __name__}
    members |= {"__module__": "ipykernel.iostream"} if where == "notebook" else {}
    monkeypatch.setattr(sys, "stderr", stream := type("Stream", (io.StringIO,), members)())
    monkeypatch.setattr(progress, "_DELAY_S", 0)
    experiment = write_experiment(tmp_path, VARIED)
    sim.sweep(experiment, seeds=1, record="summary")
    sim.run(experiment, record="summary")
    assert ("0/2" in stream.getvalue(), "simulated 0 s" in stream.getvalue()) == (where != "log",) * 2
    assert "\n" not in stream.getvalue()
