"""Every episode says why it ended: in its step, its sample, the record, an evaluation and the report."""

import pandas as pd
import pytest

from executor.tasks.environments.base import End
from libra.core.errors import UserError
from libra.record.reader import Run
from sim.results.explaining.learning import Learning
from sim.validation.replay import replay
from tests.support.fake_run import FakeTrainer, plan_of, run_fake
from tests.support.scripted import in_turns, read_rows, repair_task, search_task, train, write_rows
from tests.unit.executor.tasks.agents import test_agents
from tests.unit.executor.tasks.flaky_environment import flaky

SEARCH, ANSWER = "<search> tower </search>", "<answer> Eiffel </answer>"
LONG_PAGE = "Eiffel built the tower. " * 40


def recorded(run):
    return set(pd.read_parquet(run.outcome.attempt / "trajectories.parquet").ending.dropna())


def test_a_full_context_shows_everywhere(tmp_path, capsys):
    task = search_task(tmp_path, LONG_PAGE)
    run = train(
        tmp_path, task, in_turns(SEARCH, ANSWER), "executor.evaluation.data_path=q.jsonl", context=2048
    )
    assert run.steps[0]["endings"] == {"context": 2}
    assert [row["ending"] for row in read_rows(run.root / "samples/train-000001.jsonl")] == ["context"] * 2
    assert [row["endings"] for row in read_rows(run.root / "eval.jsonl")] == [{"context": 1}] * 2
    assert recorded(run) == {"context"}
    assert replay(run.outcome.attempt).difference == ""
    printed = capsys.readouterr().err
    assert printed.count("| ended: 100% context |") == 3
    assert (
        "warning: step 1: 2 of 2 episodes ended at a limit, 2 of them at the limit on context; raise het"
        in printed
    )
    report = Learning.read(run.root, Run.open(run.outcome.attempt))
    assert report.notes() == [
        f"Episodes of {each} ended: 100% context" for each in ("training", "the last evaluation")
    ]
    assert "max_model_len" in report.warnings()[0]
    assert report.table(1)[1][report.table(1)[0].index("ended: context")] == "100%"


def test_a_run_of_answers_says_nothing_of_limits_and_an_old_folder_says_unknown(tmp_path, capsys):
    run = train(tmp_path, search_task(tmp_path), in_turns(SEARCH, ANSWER))
    assert run.steps[0]["endings"] == {"answer": 2}
    assert "ended" not in capsys.readouterr().err
    write_rows(run.root / "steps.jsonl", [{k: v for k, v in run.steps[0].items() if k != "endings"}])
    report = Learning.read(run.root, Run.open(run.outcome.attempt))
    assert (report.notes(), report.warnings()) == (["Episodes of training ended: 100% unknown"], [])


def test_a_run_without_a_signal_blames_the_limit_and_not_the_task(tmp_path):
    task, limit = search_task(tmp_path), "executor.trainer.grpo.max_empty_batches=1"
    run = train(tmp_path, task, in_turns(SEARCH), limit, trainer=FakeTrainer(signal=False))
    assert "2 of them at the limit on turns; raise the environment's max_turns" in str(run.outcome.error)


def test_the_limit_shows_even_if_dynamic_sampling_leaves_no_step(tmp_path):
    sampling = "policies.training={dynamic_sampling: true, max_filtered_groups: 20}"
    run = train(tmp_path, search_task(tmp_path), in_turns(SEARCH), sampling)
    assert not run.trainer.batches
    assert any("at the limit on turns" in line for line in run.said)


def test_a_repair_can_run_out_of_time(tmp_path):
    task = repair_task(tmp_path, tool_time_limit_s=0.01)
    assert train(tmp_path, task, in_turns("<shell>sleep 0.1</shell>")).steps[0]["endings"] == {"time": 2}


@pytest.mark.parametrize(("masked", "share"), [("turns", 1), ("context", 0)])
def test_the_mask_selects_by_ending(tmp_path, masked, share):
    run = train(
        tmp_path, search_task(tmp_path), in_turns(SEARCH), f"executor.overlong.mask_endings=[{masked}]"
    )
    assert run.steps[0]["masked_fraction"] == share
    assert [each.loss_mask.any() for each in run.trainer.batches[1].samples] == [not share] * 2


def test_an_unknown_ending_is_refused(tmp_path):
    with pytest.raises(UserError, match="mask_endings has 'turn'; choose among answer, turns, tokens"):
        plan_of(tmp_path, "executor.overlong.mask_endings=[turn]")
    with pytest.raises(ValueError, match="must be one of answer, turns, tokens, context, time, got 'tired'"):
        End(0.0, reason="tired")


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"where": "score"}, {"answer": 24}),
        ({"where": "nan", "episodes": [], "tasks": [1]}, {"answer": 16, "no_verdict": 8}),
        ({"where": "step", "episodes": [], "tasks": [1]}, {"answer": 16, "failed": 8}),
        ({"where": "", "max_tokens": 0}, {"tokens": 24}),
    ],
)
def test_an_environment_that_gives_no_reason_has_one(tmp_path, settings, expected):
    run = run_fake(tmp_path, flaky(**settings), "workload.max_prompts=6", "workload.shuffle=false")
    assert pd.DataFrame([row["endings"] for row in run.steps]).sum().to_dict() == expected


@pytest.mark.parametrize(
    ("row", "settings", "ending"),
    [
        ({"do": "add_a_title"}, {}, "answer"),
        ({"do": "loop_if_odd", "loops": True}, {}, "context"),
        ({"do": "loop_if_odd", "loops": True}, {"max_calls": 2}, "turns"),
        ({"do": "with_options", "options": {"max_tokens": 5}}, {}, "tokens"),
        ({"do": "hang"}, {"timeout_s": 3}, "time"),
        ({"do": "forget"}, {}, "no_verdict"),
        ({"do": "crash"}, {}, "failed"),
    ],
)
def test_an_outside_agent_has_one(tmp_path, row, settings, ending):
    plan = test_agents.plan_for(
        tmp_path, [row], "workload.max_prompts=1", "executor.outage_limit_s=0", **settings
    )
    # A group in which nothing works is sampled again once.
    assert recorded(test_agents.play(tmp_path, plan)) - {"interrupted"} == {ending}
