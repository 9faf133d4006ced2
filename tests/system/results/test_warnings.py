"""Results say what they left undone and where their costs come from, and unequal work gets no verdict."""

import json
from dataclasses import replace

import pytest

import sim
from libra.core.errors import ResultWarning, UserError
from sim.cli.main import main
from sim.results.judging import Work, unequal_work, work_warnings
from sim.results.sweep import SweepResult
from sim.results.sweep_text import duels
from tests.support.checkpoints import checkpoint
from tests.system.tiny import write_experiment

REQUESTS = {"train_gpus": 0, "n_samples": 1, "workload": {"kind": "requests", "path": "long.csv"}}
TRAINED = Work(1000, num_refused=0, num_dropped=0, num_steps=8, planned_steps=8, ran_out=False, size=800)


def squeezed(text):
    return " ".join(text.split())


def test_an_arm_that_refuses_work_gets_no_verdict(tmp_path, capsys):
    arms = {
        str(length): {
            "heterogeneous_rollout.max_model_len": length,
            "heterogeneous_rollout.scheduling.max_queue_length": length,
        }
        for length in (131072, 32768)
    }
    sweep = {"seeds": 2, "metric": "turn_latency_p95_s", "axes": {"limit": arms}}
    experiment = write_experiment(tmp_path, REQUESTS | {"sweep": sweep})
    (tmp_path / "long.csv").write_text("t,prompt_tokens,output_tokens\n0,900,20\n1,90000,600\n2,80000,600\n")
    assert (
        main(["sweep", str(experiment), "--out", str(tmp_path / "out"), "--jobs=1", "--record=summary"]) == 0
    )
    for text in (squeezed(capsys.readouterr().out), (tmp_path / "out" / "report.html").read_text()):
        assert "limit=32768: 2 of 3 trajectories were refused as too long" in text
        assert "unequal work" in text
    result = SweepResult(tmp_path / "out")
    (row,) = result.differences()
    assert (row.relative_percent < -90, row.verdict) == (True, "unequal work")
    (refused,) = result.differences(
        "num_refused_prompts"
    )  # Its seeds are copies, but the work is comparable.
    assert (refused.difference, refused.verdict, refused.caveat) == (2, "undecided", "")
    assert duels(result) == []


def test_prompts_that_run_out_are_a_warning(tmp_path, capsys):
    experiment = write_experiment(tmp_path, {"total_steps": 100, "workload.num_epochs": 4})
    assert main(["run", str(experiment), "--out", str(tmp_path / "out")]) == 0
    assert "warning: the prompts ran out at step 8 of 100" in capsys.readouterr().err
    assert main(["compare", str(tmp_path / "out"), str(tmp_path / "out")]) == 0
    assert "b: warning: the prompts ran out" in capsys.readouterr().err
    with pytest.warns(ResultWarning, match="ran out at step 8 of 100"):
        assert "ran out at step 8" in sim.run(experiment)._repr_html_()
    with pytest.warns(ResultWarning, match="ran out at step 8 of 100"):
        sim.sweep(experiment, seeds=1)
    assert sim.run(experiment, set={"total_steps": 8}).warnings == []


@pytest.mark.parametrize(
    ("changes", "metric", "reason"),
    [
        ({"num_refused": 50, "num_dropped": 50}, "trained_tokens_per_s", "refused"),
        ({"num_refused": 1, "num_dropped": 1}, "trained_tokens_per_s", ""),
        ({"num_dropped": 200}, "makespan_s", "dropped"),
        ({"num_dropped": 200}, "trained_tokens_per_s", ""),
        ({"num_dropped": 200}, "wasted_share", ""),
        ({"num_steps": 4, "size": 400, "ran_out": True}, "trained_tokens_per_s", "ran out"),
        (
            {"num_steps": 4, "size": 400, "planned_steps": 4},
            "makespan_s",
            "different numbers of trajectories",
        ),
        ({"num_steps": 4, "size": 400, "planned_steps": 4}, "step_s", ""),
    ],
)
def test_which_differences_in_work_withhold_a_verdict(changes, metric, reason):
    found = unequal_work([(TRAINED, replace(TRAINED, **changes))], metric)
    assert reason in found
    assert bool(found) == bool(reason)


def test_without_a_trainer_one_refused_prompt_counts_and_drops_are_reported():
    served = replace(TRAINED, planned_steps=0)
    assert unequal_work([(served, replace(served, num_refused=1, num_dropped=1))], "turn_latency_p99_s")
    assert work_warnings([replace(served, num_dropped=3)])[0].startswith(
        "3 of 1,000 trajectories were dropped"
    )


def test_only_another_frameworks_job_may_exceed_the_context_of_its_model(tmp_path):
    model = checkpoint(tmp_path / "my_checkpoint", max_position_embeddings=4096)
    experiment = write_experiment(tmp_path, {"model_arch_config": model, "train_gpus": 0})
    with pytest.raises(UserError, match=r"40,960, but the model's config\.json allows 4,096 tokens"):
        sim.check(experiment)
    sim.check(experiment, set={"cost.profile": "verl"})


@pytest.mark.parametrize(("gpu", "words"), [("H200", "measured"), ("A800", "analytic"), ("H20", "analytic")])
def test_a_run_says_where_its_costs_come_from(tmp_path, capsys, gpu, words):
    model = checkpoint(tmp_path / "my_checkpoint")
    experiment = write_experiment(
        tmp_path, {"hardware_config": gpu, "model_arch_config": model, "train_gpus": 0}
    )
    assert main(["run", str(experiment), "--out", str(tmp_path / "out")]) == 0
    out, err = capsys.readouterr()
    assert f"costs: engine steps are {words} (" in err
    assert "nan" not in out.split()
    assert "e+0" not in out
    named = sim.run(experiment, set={"model_arch_config": "Qwen3-14B"})
    stored = json.loads((tmp_path / "out" / "summary.json").read_text())
    assert stored["output_tokens_per_s"] == named.summary["output_tokens_per_s"]


def test_a_plan_says_where_its_costs_come_from(tmp_path, capsys):
    assert main(["plan", str(write_experiment(tmp_path, {"hardware_config": "H800"}))]) == 0
    assert "costs: engine steps are analytic" in capsys.readouterr().err


def test_arms_with_costs_from_different_sources_are_pointed_out(tmp_path):
    sweep = {"seeds": 1, "axes": {"hardware_config": ["H200", "H800"]}}
    with pytest.warns(ResultWarning, match="costs come from different sources"):
        result = sim.sweep(
            write_experiment(tmp_path, {"sweep": sweep, "model_arch_config": "Qwen3-14B", "train_gpus": 0})
        )
    assert result.setup == "8 x H200 or 8 x H800; Qwen3-14B; workload turns.csv; rollouts only"
    assert "measured (fitted" in result.costs
    assert "analytic (datasheet" in result.costs
