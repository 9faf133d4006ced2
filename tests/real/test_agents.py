"""Agents on real client packages, trained by real vLLM and Megatron.

Other frameworks run in an environment of their own, `.venv-agents`.
"""

import json
import subprocess

import numpy as np
import pytest
from safetensors.numpy import load_file

from executor.testing.tiny_model import make_tiny_model
from libra.core import events as ev
from tests.real.test_run import ROOT, Command, assert_replays, attempts_of, events_of, steps_of
from tests.support.installs import python_with

pytestmark = [
    pytest.mark.real,
    pytest.mark.installs,
    pytest.mark.timeout(3600),
    pytest.mark.filterwarnings("default"),
]

EXAMPLE = ROOT / "examples/agent"
FRAMEWORKS = ROOT / "tests/support/frameworks"
SHORT = ("total_steps=3", "batch_size=8", "n_samples=4", "executor.evaluation={enabled: false}")
AGENT = "workload.environment"


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    words = (EXAMPLE / "words.txt").read_text().splitlines()
    return make_tiny_model(tmp_path_factory.mktemp("models") / "tiny", initializer_range=0.1, words=words)


def train(model, out, *sets, experiment=EXAMPLE / "experiment.yaml"):
    command = Command(experiment, model, out, "executor.engines.startup_timeout_s=900", *sets)
    assert command.end(3000) == 0, command.text()
    command.assert_gone()
    (attempt,) = attempts_of(out)
    assert_replays(attempt)
    steps = steps_of(out)
    assert not any(row["dropped"] for row in steps), command.text()
    assert max(row["figures"]["logprob_diff_max"] for row in steps) < 1e-3
    return steps


def test_an_agent_that_rewrites_its_history_trains_and_log_probs_agree_on_its_forks(tmp_path, model):
    steps = train(model, tmp_path / "run", *SHORT, f"{AGENT}.function={FRAMEWORKS}/with_openai.py:rewrite")
    assert [row["agent_calls"] for row in steps] == [
        {"first": 8, "merged": 8, "forked": 16, "retried": 0}
    ] * 3
    for row in steps:
        figures = row["figures"]
        assert figures["updated"]
        assert figures["num_trajectories"] == 8 - 4 * figures["num_zero_variance_groups"]
    assert "open_box" in {
        each.tool_name for each in events_of(attempts_of(tmp_path / "run")[0], ev.ToolReturned)
    }


@pytest.fixture
def python():
    return python_with("agents")


def test_a_verifiers_environment_trains_unmodified(tmp_path, model, python):
    example, tasks = ROOT / "examples/verifiers_env", tmp_path / "tasks.jsonl"
    subprocess.run([python, example / "agent.py", tasks], check=True)
    sets = (f"{AGENT}.data_path={tasks}", f"{AGENT}.interpreter_path={python}")
    steps = train(model, tmp_path / "run", *SHORT, *sets, experiment=example / "experiment.yaml")
    assert any(row["figures"]["updated"] for row in steps)
    assert sum(row["agent_calls"]["merged"] for row in steps) > 0


@pytest.mark.parametrize("name", ["openai_agents", "mini_swe_agent"])
def test_a_framework_trains_unmodified(tmp_path, name, python):
    commands = ("echo red", "false", "echo COMPLETE_TASK_AND_SUBMIT_FINAL_OUTPUT")
    calls = [json.dumps({"name": "bash", "arguments": {"command": each}}) for each in commands]
    words = ["red", "green", *(f"<tool_call>{each}</tool_call>" for each in calls)]
    tiny = make_tiny_model(tmp_path / "tiny", initializer_range=0.1, words=words)
    sets = (f"{AGENT}.function={FRAMEWORKS}/with_{name}.py:run", f"{AGENT}.interpreter_path={python}")
    if name == "openai_agents":  # It raises on an answer that was cut off, so most answers must fit.
        sets += ("executor.engines.tool_call_parser=hermes", "executor.sampling.max_new_tokens=20")
    steps = train(tiny, tmp_path / "run", *SHORT, *sets, f"{AGENT}.cwd_path={tmp_path}")
    assert len(steps) == 3
    assert all(row["figures"]["updated"] for row in steps)
    assert sum(row["agent_calls"]["merged"] for row in steps) > 0
    assert "bash" in {each.tool_name for each in events_of(attempts_of(tmp_path / "run")[0], ev.ToolReturned)}


def test_an_agent_and_its_native_twin_give_the_same_tokens_and_weights(tmp_path, model):
    agent = train(
        model, tmp_path / "agent", *SHORT, f"{AGENT}.function={FRAMEWORKS}/with_openai.py:two_turns"
    )
    text = (EXAMPLE / "experiment.yaml").read_text().replace("../../", f"{ROOT}/")
    text = text.replace("kind: agent", "kind: tests.support.frameworks.with_openai:Twin")
    (tmp_path / "twin.yaml").write_text(text.replace("function: agent.py:run", ""))
    data = f"{AGENT}.data_path={EXAMPLE}/data"
    native = train(model, tmp_path / "native", *SHORT, data, experiment=tmp_path / "twin.yaml")
    for ours, theirs in zip(agent, native, strict=True):
        assert ours["figures"]["num_tokens"] == theirs["figures"]["num_tokens"] > 0
        assert ours["figures"]["grad_norm"] == pytest.approx(theirs["figures"]["grad_norm"], rel=1e-4)
    dumps = [
        [(turn["input"], turn["output"]) for path in sorted(run.glob("samples/*")) for turn in turns_in(path)]
        for run in (tmp_path / "agent", tmp_path / "native")
    ]
    assert dumps[0] == dumps[1] != []
    ours, theirs = (load_file(tmp_path / run / "final/model.safetensors") for run in ("agent", "native"))
    assert max(np.abs(ours[name] - theirs[name]).mean() for name in ours) < 1e-6


def turns_in(path):
    return [turn for line in path.read_text().splitlines() for turn in json.loads(line)["turns"]]


@pytest.mark.parametrize("lr", [3e-3, 0])
def test_the_example_learns_to_use_its_tool_unless_the_learning_rate_is_0(tmp_path, model, lr):
    sets = (f"executor.trainer.optimizer.lr={lr}", "executor.trainer.grpo.max_empty_batches=40")
    train(model, tmp_path / "run", *sets)
    lines = (tmp_path / "run/eval.jsonl").read_text().splitlines()
    first, *_, last = (json.loads(line)["reward_mean"] for line in lines)
    assert last >= 0.5 if lr else last == first < 0.25  # A policy that ignores the tool's result earns 0.25.


THINGS = """apple river piano tiger candle bridge cloud hammer garden bicycle ocean pencil mountain violin desert lamp
forest rabbit window carrot train island spoon castle eagle blanket volcano mirror onion ladder whale clock"""


def test_smollm2_learns_to_stay_within_a_limit_that_it_often_hits(tmp_path):
    questions = [
        json.dumps({"question": f"What color is a typical {each}?"}) + "\n" for each in THINGS.split()
    ]
    (tmp_path / "data").mkdir()
    (tmp_path / "data/train.jsonl").write_text("".join(questions[::2]))
    (tmp_path / "data/test.jsonl").write_text("".join(questions[1::2]))
    agent = {
        "data_path": tmp_path / "data",
        "function": f"{FRAMEWORKS}/with_openai.py:until_finished",
        "max_calls": 2,
    }
    steps = train(
        "HuggingFaceTB/SmolLM2-135M-Instruct",
        tmp_path / "run",
        *(f"{AGENT}.{key}={value}" for key, value in agent.items()),
        *(
            "model_arch_config=SmolLM2-135M",
            "total_steps=5",
            "batch_size=16",
            "executor.sampling.max_new_tokens=16",
        ),
        "executor.evaluation={enabled: true, interval_steps: 0, temperature: 1.0, n_samples: 2}",
        *("executor.trainer.optimizer.lr=3e-5", "executor.engines.kv_cache_memory_bytes=268435456"),
    )
    first, last = (json.loads(line) for line in (tmp_path / "run/eval.jsonl").read_text().splitlines())
    print([row["limits"] for row in steps], first, last)
    assert first["num_at_limit"] >= 12
    assert last["num_at_limit"] <= first["num_at_limit"] / 2
    assert [(row["num_failed"], row["reward_mean"]) for row in (first, last)] == [
        (0, 1 - row["num_at_limit"] / 32) for row in (first, last)
    ]
