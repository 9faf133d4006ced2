"""Plans that are simulated: on trajectories like those of a history, in process and as a process of its own."""

import io
import json
from dataclasses import replace
from math import inf

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from libra.config.document import load_document
from libra.job.planning import configured_plan, request_of, workload_sizes
from libra.job.resolve import resolve
from libra.planner.history import TrajectorySizes
from libra.planner.problem import Plan
from sim.backend.config import SimConfig
from sim.cli.main import main
from sim.runner.plan_steps import DrawnSource, StepSimulator
from tests.system.tiny import write_experiment

NUM_STEPS = 6


@st.composite
def sizes(draw):
    num = draw(st.integers(1, 40))
    column = st.lists(st.integers(1, 500), min_size=num, max_size=num)
    prompt, output, payload = (np.array(draw(column)) for _ in range(3))
    turns = np.minimum(output, draw(column))
    payload[turns == 1] = 0  # nothing follows the answer of the only tool
    return TrajectorySizes(prompt, prompt + output + payload, output, turns, payload / 7.0)


@settings(deadline=None)
@given(sizes(), st.integers(1, 9), st.integers(0, 3))
def test_what_is_played_adds_up_to_what_the_history_has(history, n_samples, seed):
    source = DrawnSource(history, seed=seed, n_samples=n_samples)
    columns = ("prompt_tokens", "context_tokens", "output_tokens", "num_turns")
    known = set(zip(*(getattr(history, name).tolist() for name in columns), strict=True))
    for number in range(2):
        chunk = source.next_chunk()
        num_groups = max(1, len(history) // n_samples)
        assert chunk.num_trajectories == num_groups * n_samples
        assert chunk.group_id.min() == number * num_groups
        first, last = chunk.first_turn[:-1], chunk.first_turn[1:] - 1
        played = zip(
            chunk.prompt_tokens[first],
            chunk.prompt_tokens[last] + chunk.output_tokens[last],
            np.add.reduceat(chunk.output_tokens, first),
            np.diff(chunk.first_turn),
            strict=True,
        )
        waits_s = np.add.reduceat(chunk.tool_latency_s, first)
        for row, wait_s in zip(played, waits_s, strict=True):
            assert row in known
            assert wait_s == pytest.approx((row[1] - row[0] - row[2]) / 7.0)
        within = np.ones(chunk.num_turns, dtype=bool)
        within[first] = False
        before = np.flatnonzero(within) - 1
        context = chunk.prompt_tokens[before] + chunk.output_tokens[before]
        assert (chunk.prefix_tokens[within] == context).all()
        assert (chunk.prompt_tokens[within] == context + chunk.payload_tokens[before]).all()


def test_samples_of_a_prompt_stay_together():
    """Those with equal first prompts: how long one gets says something about the others."""
    prompt = np.repeat(np.arange(100, 110), 4)
    order = np.random.default_rng(0).permutation(40)
    output = 10 * prompt
    history = TrajectorySizes(
        *(c[order] for c in (prompt, prompt + output, output, prompt // 100, prompt / 1.0))
    )
    chunk = DrawnSource(history, seed=0, n_samples=4).next_chunk()
    spread = np.ptp(chunk.output_tokens.reshape(10, 4), axis=1)
    assert spread.max() <= 10 * 9
    assert np.median(spread) <= 10


@pytest.fixture
def experiment(tmp_path):
    return resolve(load_document(write_experiment(tmp_path)), {"sim": SimConfig})


@pytest.fixture
def plans(experiment):
    plan = configured_plan(experiment.experiment)
    return plan, Plan(plan.train, (4,)), Plan(plan.train, (1,))


def test_plans_differ_and_the_same_request_has_the_same_answer(experiment, plans):
    history = workload_sizes(experiment)
    found = StepSimulator(experiment)(plans, history, NUM_STEPS)
    assert found[1] < found[0] < found[2]  # the only thing that counts for so few trajectories is speed
    assert StepSimulator(experiment)(plans[::-1], history, NUM_STEPS) == found[::-1]


def test_the_workload_of_the_experiment_is_never_opened(experiment, plans, tmp_path):
    history = workload_sizes(experiment)
    (tmp_path / "turns.csv").unlink()
    assert len(StepSimulator(experiment)(plans, history, NUM_STEPS)) == 3


def test_trajectories_that_fit_no_engine_come_to_an_end(experiment, plans):
    """All are given up, and others would take their places for ever."""
    history = workload_sizes(experiment)
    longest = experiment.experiment.heterogeneous_rollout.max_model_len
    too_long = replace(
        history,
        prompt_tokens=history.prompt_tokens + longest,
        context_tokens=history.context_tokens + longest,
    )
    assert StepSimulator(experiment)(plans[:1], too_long, NUM_STEPS) == (inf,)


@pytest.fixture
def request_text(experiment, plans):
    return request_of(experiment.tree(), plans, workload_sizes(experiment), NUM_STEPS)


def test_another_process_gets_the_same_figures(
    experiment, plans, request_text, tmp_path, capsys, monkeypatch
):
    expected = list(StepSimulator(experiment)(plans, workload_sizes(experiment), NUM_STEPS))
    (tmp_path / "request.json").write_text(request_text)
    assert main(["evaluate", str(tmp_path / "request.json")]) == 0
    monkeypatch.setattr("sys.stdin", io.StringIO(request_text))
    assert main(["evaluate"]) == 0
    told = capsys.readouterr()
    assert [json.loads(line) for line in told.out.splitlines()] == 2 * [
        {"schema_version": 1, "step_s": expected}
    ]
    assert told.err == ""


@pytest.mark.parametrize(
    ("change", "said"),
    [
        (lambda r: "no JSON", "stdin: not JSON (Expecting value"),
        (lambda r: "[" * 100_000, "stdin: not JSON ("),  # Each Python words this differently.
        (lambda r: [], "stdin: must be a mapping of keys to values, not []"),
        (lambda r: r | {"schema_version": 2}, "stdin: schema_version: "),
        (lambda r: r | {"plan": []}, "stdin: plan: unknown key; did you mean plans?"),
        (lambda r: r | {"plans": []}, "stdin: plans must list at least one"),
        (lambda r: r | {"num_steps": 0}, "stdin: num_steps must be 1 to 10,000, not 0"),
        (
            lambda r: r | {"plans": [{"train_layout": [4], "rollout_tp": [1]}]},
            "stdin: plans.0: train_layout must have 7 numbers: tp,",
        ),
        (
            lambda r: r | {"plans": [r["plans"][0] | {"rollout_tp": []}]},
            "stdin: plans.0: a plan needs at least",
        ),
        (
            lambda r: r | {"plans": [r["plans"][0] | {"train_layout": [2, 1, 1, 2, 3, 1, 8192]}]},
            "stdin: plans.0: trainer: EP 3 x ETP 1 must divide",
        ),
        (
            lambda r: r | {"plans": [r["plans"][0], r["plans"][0] | {"rollout_tp": [8]}]},
            "stdin: plans.1: experiment: cluster: 8 rollout GPUs + 4 train_gpus exceed its 8",
        ),
        (
            lambda r: r | {"history": r["history"] | {"waits_s": []}},
            "stdin: history of trajectories: its columns differ in length",
        ),
        (
            lambda r: (
                r
                | {
                    "history": {name: column[:1] for name, column in r["history"].items()}
                    | {"num_turns": [10**9]}
                }
            ),
            "stdin: history: num_turns must add up to at most 10,000,000, not 1000000000",
        ),
        (
            lambda r: r | {"history": r["history"] | {"output_tokens": [10**30]}},
            "stdin: history: output_tokens must be at most 1,000,000,000, not 1000",
        ),
        (
            lambda r: r | {"experiment": r["experiment"] | {"train_gpu": 4}},
            "stdin: experiment: train_gpu: unknown key",
        ),
        (lambda r: r | {"experiment": r["experiment"] | {"train_gpus": 0}}, "0 trains nothing"),
    ],
)
def test_what_is_no_request_is_one_line(request_text, change, said, capsys, monkeypatch):
    changed = change(json.loads(request_text))
    text = changed if isinstance(changed, str) else json.dumps(changed)
    monkeypatch.setattr("sys.stdin", io.StringIO(text))
    assert main(["evaluate"]) == 2
    told = capsys.readouterr()
    assert told.out == ""
    assert told.err.startswith("error: ")
    assert said in told.err
    assert told.err.count("\n") == 1


def test_a_file_that_is_not_there_is_one_line(capsys):
    assert main(["evaluate", "nowhere.json"]) == 2
    said = "error: nowhere.json: cannot be read (No such file or directory); give a request in JSON\n"
    assert capsys.readouterr().err == said
