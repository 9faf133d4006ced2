"""`search` and `advise` try drafts and starting ahead where a job gives what they need."""

from pathlib import Path

import pytest
import yaml

import sim
from libra.config.document import load_document
from sim.advice.preparing import prepare
from sim.advice.request import Request, read_inputs
from sim.cli.main import main
from sim.searches.notes import search_notes
from sim.searches.setups import FP8, GROUP_DRAFTS, SPECULATION
from sim.searches.space import Space
from tests.support.advice import shrink_search
from tests.system.tiny import write_experiment

SCRIPT = Path(__file__).parents[2] / "fixtures" / "advice" / "verl.sh"
KEY = "heterogeneous_rollout.engine.speculation"
OWN = {"accepted_tokens": [0.5, 0.8, 0.9, 1.0], "measured_on": "the test"}
GROUP = OWN | {"group_accepted_tokens": [0.7, 1.2, 1.5, 1.8]}
TIMED = {"cost.rollout.verification_s": 4e-4}


def acceptance_file(folder, acceptance, method="ngram_gpu"):
    path = folder / "acceptance.yaml"
    speculation = {"method": method, "acceptance": acceptance}
    path.write_text(yaml.safe_dump({"heterogeneous_rollout": {"engine": {"speculation": speculation}}}))
    return path


@pytest.mark.parametrize(
    ("acceptance", "options", "expected"),
    [
        (OWN, {}, (True, False)),
        (GROUP, {}, (True, True)),
        (GROUP, {"keep": ["group_drafts"]}, (True, False)),
        (GROUP, {"keep": ["speculation"]}, (False, False)),
        (GROUP, {"static": True}, (False, False)),
    ],
)
def test_the_search_starts_with_the_drafts_whose_acceptance_is_given(tmp_path, acceptance, options, expected):
    space = Space(
        load_document(write_experiment(tmp_path, {f"{KEY}.acceptance": acceptance} | TIMED)), **options
    )
    speculation = space.resolved(space.first(1)[0]).experiment.heterogeneous_rollout.engine.speculation
    assert (speculation.enabled, speculation.group_drafts) == expected


def test_a_job_that_is_priced_as_the_executors_may_have_every_mechanism(tmp_path):
    """The executor's rules then apply, without a vLLM whose version they could ask for."""
    changes = {f"{KEY}.acceptance": GROUP, "cost.profile": "libra"}
    space = Space(load_document(write_experiment(tmp_path, changes | TIMED)), fp8=True)
    first = next(each for each in space.first(3) if not each.colocated)
    assert {SPECULATION, GROUP_DRAFTS, FP8} <= first.mechanisms
    switched = {each.name: space.switched(first, each) for each in space.mechanisms}
    assert [name for name, setup in switched.items() if not space.allows(setup)] == []


def test_a_setup_without_speculation_has_no_drafts_from_the_group(tmp_path):
    space = Space(load_document(write_experiment(tmp_path, {f"{KEY}.acceptance": GROUP} | TIMED)))
    (setup,) = space.first(1)
    assert list(dict(space.neighbours(setup)))[-2:] == ["no speculation", "no group_drafts"]
    without = space.switched(setup, SPECULATION)
    assert "group_drafts" not in str(without)
    assert "group_drafts" not in dict(space.neighbours(without))


def test_drafts_whose_costs_nobody_has_measured_are_not_tried_and_that_is_said(tmp_path):
    space = Space(load_document(write_experiment(tmp_path, {f"{KEY}.acceptance": GROUP})))
    assert "speculation" not in str(space.first(1)[0])
    assert any("no measurement supports the costs of ngram_gpu" in note for note in search_notes(space))
    request = Request(SCRIPT, mean_response_tokens=700, acceptance=acceptance_file(tmp_path, GROUP))
    assert any(
        "--acceptance: speculation is not tried" in each
        for each in prepare(read_inputs(request), tmp_path, lambda work: None).warnings
    )


def test_measured_acceptance_speeds_up_only_the_executors_row(tmp_path, monkeypatch):
    shrink_search(monkeypatch, 4_000)
    job = {"mean_response_tokens": 500, "gpus": 8, "max_staleness": 0}
    plain = sim.advise(SCRIPT, **job)
    drafting = sim.advise(
        SCRIPT, **job, acceptance=acceptance_file(tmp_path, GROUP, "eagle3"), out=tmp_path / "out"
    )
    assert [each.step_s for each in drafting.options[:-1]] == [each.step_s for each in plain.options[:-1]]
    assert drafting.options[-1].step_s < 0.9 * plain.options[-1].step_s
    written = yaml.safe_load((tmp_path / "out/libra.yaml").read_text())["heterogeneous_rollout"]["engine"]
    assert written["speculation"]["enabled"]
    assert written["speculation"]["acceptance"] == GROUP


@pytest.mark.parametrize(
    ("acceptance", "message"),
    [({}, "has no accepted_tokens"), (OWN | {"draft_rate": "often"}, "draft_rate"), (None, "missing.yaml")],
)
def test_a_bad_acceptance_file_gets_one_line(tmp_path, capsys, acceptance, message):
    path = tmp_path / "missing.yaml" if acceptance is None else acceptance_file(tmp_path, acceptance)
    words = [str(SCRIPT), "--mean-response-tokens=700", f"--acceptance={path}", f"--out={tmp_path / 'out'}"]
    assert main(["advise", *words]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line
    assert not (tmp_path / "out").exists()


AGENT = {
    "workload": {"kind": "preset", "preset": "r2e_gym", "num_prompts": 16, "max_context_tokens": 8192},
    "heterogeneous_rollout.max_model_len": 8192,
    "max_head_offpolicyness": 0,
    "batch_size": 8,
}


@pytest.mark.parametrize(
    ("changes", "keep", "starts_ahead"),
    [
        ({}, [], True),
        ({"workload.preset": "dapo_math"}, [], False),
        ({}, ["concurrency"], False),
        ({"start_ahead.max_environments": 12}, ["concurrency"], True),
        ({"executor.evaluation.interval_steps": 5}, [], True),
        ({"executor.evaluation.interval_steps": 5, "start_ahead.max_environments": 12}, [], False),
    ],
)
def test_the_search_starts_slow_environments_ahead_where_there_is_room(tmp_path, changes, keep, starts_ahead):
    space = Space(load_document(write_experiment(tmp_path, AGENT | changes)), keep=keep)
    assert space.resolved(space.first(1)[0]).experiment.start_ahead.enabled is starts_ahead


@pytest.mark.parametrize("static", [False, True])
def test_no_setup_has_more_in_flight_than_there_are_sandboxes(tmp_path, static):
    space = Space(
        load_document(write_experiment(tmp_path, AGENT | {"start_ahead.max_environments": 5})), static=static
    )
    (setup,) = space.first(1)
    assert max(each.concurrency for each in (setup, *dict(space.neighbours(setup)).values())) == 4


def test_advice_sees_what_starting_ahead_saves(tmp_path):
    rows = "".join(f"{i},0,300,40,30\n" for i in range(8))
    changes = {"max_head_offpolicyness": 0, "start_ahead.max_environments": 100, "total_steps": 200}
    path = write_experiment(tmp_path, changes)
    (tmp_path / "turns.csv").write_text(
        "trajectory_id,turn,prompt_tokens,output_tokens,start_latency_s\n" + rows
    )

    def step_s(enabled):
        inputs = read_inputs(Request(path, sets={"start_ahead.enabled": enabled}))
        prepared = prepare(inputs, tmp_path, lambda work: None)
        return prepared.timer.times(prepared.study.given()).step_s

    assert step_s("true") < 10 < 30 < step_s("false")
