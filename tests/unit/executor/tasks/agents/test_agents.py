"""Outside agents in whole runs: real agent processes and the real endpoint, on stand-in engines and trainer."""

import asyncio
import json
import logging
import os
import re
import signal
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from executor.startup.checks.preview import check_prompts
from executor.tasks.agents.conversation import reply_of
from executor.tasks.agents.protocols.protocol import read_chat
from executor.tasks.environments.base import ParsedCall
from executor.trainer.batch import Sample, TrainBatch, divisor_of, plan_step
from libra.config.document import apply_sets
from libra.core import events as ev
from libra.core.errors import UserError
from libra.core.ids import EndReason
from libra.job.resolve import resolve
from libra.record.reader import Run
from libra.record.trajectory_history import read_history
from libra.workloads.parquet import RunSource, RunWorkload, write_chunks
from libra.workloads.recorded import RecordedSource
from libra.workloads.shaping.sequences import fork_lengths
from sim.backend.config import SimConfig
from sim.runner.simulation import simulate
from sim.validation.replay import replay
from tests.support import outside_agents
from tests.support.agents import speak
from tests.support.fake_run import STOP, document, plan_with, run_fake, tokens_of
from tests.support.fake_server import FakeConfig
from tests.support.quiz_runs import dropped_for_errors
from tests.unit.executor.tasks.agents.twin import Twin

ROOT = Path(__file__).resolve().parents[5]
CALL = 'Let me look.\n<tool_call>{"name": "shell", "arguments": {"n": 1}}</tool_call>'
SIZES = (
    *(
        "total_steps=1",
        "batch_size=2",
        "n_samples=2",
        "max_concurrent_rollouts=2",
        "max_head_offpolicyness=0",
    ),
    *("heterogeneous_rollout.max_model_len=512", "executor.trainer.max_seq_length_tokens=512"),
    "executor.sampling.max_new_tokens=100",
)


def answer(prompt, trajectory):
    if prompt.endswith("call\nassistant: "):
        return CALL
    return "<think>hm</think>" * prompt.endswith("think\nassistant: ") + "Hi, you" + "!" * (trajectory % 2)


def scripted(servers, folder):
    """The engines say `answer`. A turn whose prompt says `hold PID` waits for that agent to hang up."""
    for server in servers:
        speak(server, answer, STOP)

        async def run(sequence, original=server.engine.run):
            if held := re.search(rb"hold (\d+)", bytes(each for each in sequence.context if each < 256)):
                (folder / f"held-{int(held[1])}").touch()
                while not (folder / f"gone-{int(held[1])}").exists():
                    await asyncio.sleep(0.01)
            async for item in original(sequence):
                yield item

        def generate(sequence, count, unsent, original=server.engine._generate):
            reason = original(sequence, 1, unsent) or ("stop" if sequence.at_stop_string() else None)
            if reason is None and sequence.num_output == sequence.max_tokens:
                return "length"
            return reason or (generate(sequence, count - 1, unsent, original) if count > 1 else None)

        server.engine.run, server.engine._generate = run, generate


def plan_for(folder, rows, *sets, **settings):
    rows = [{"folder": str(folder)} | (row if isinstance(row, dict) else {"do": row}) for row in rows]
    (folder / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    agent = {} if "command" in settings else {"function": "tests.support.outside_agents:run"}
    return plan_with(folder, {"kind": "agent", "data_path": "rows.jsonl", **agent, **settings}, *SIZES, *sets)


def play(folder, plan, **options):
    fake = FakeConfig(max_model_len=512)
    return run_fake(
        folder, given=plan, fake=fake, on_servers=lambda each: scripted(each, folder), limit_s=200, **options
    )


def train(folder, rows, *sets, drops=False, **settings):
    run = play(folder, plan_for(folder, rows, *sets, **settings))
    assert (run.outcome.reason, run.outcome.error) == (EndReason.STEPS_DONE, None), agents_log(folder)
    assert drops or not any(dropped_for_errors(row) for row in run.steps), agents_log(folder)
    assert replay(run.outcome.attempt).difference == ""
    return run


def agents_log(folder):
    return (folder / "run/logs/agents.log").read_text()[-3000:]


def shown(sample):
    """The sequence as text, with its trained tokens in brackets and `$` for the end of a turn."""
    edges = np.diff(sample.loss_mask, prepend=False, append=False)
    marks = iter("[]" * len(edges))
    letters = [*("$" if token == STOP else chr(token) for token in sample.tokens), ""]
    return "".join(
        (next(marks) if edge else "") + letter for edge, letter in zip(edges, letters, strict=True)
    )


def sequences(run, trajectory=0):
    return [shown(each) for each in run.trainer.batches[1].samples if each.trajectory_id == trajectory]


def events(run, kind):
    return [step.event for step in Run.open(run.outcome.attempt).steps() if type(step.event) is kind]


def test_an_agent_gives_the_batch_of_its_native_twin_and_its_tools_are_inferred(tmp_path):
    run = train(tmp_path, ["use_tools"])
    native = play(tmp_path, plan_with(tmp_path, {"kind": f"{Twin.__module__}:Twin"}, *SIZES), out="native")
    assert run.trainer.batches[1].to_bytes() == native.trainer.batches[1].to_bytes()
    assert sequences(run)[0].count(f"[{CALL}$]") == 3
    assert run.steps[0]["agent_calls"] == {"first": 2, "merged": 4, "forked": 0, "retried": 0}
    assert any("4 merged into an earlier sequence and 0 began another" in line for line in run.said)
    returned = [each for each in events(run, ev.ToolReturned) if each.trajectory_id == 0]
    assert [(each.tool_name, each.status) for each in returned] == [
        ("shell", "success"),
        ("shell", "failure"),
    ]
    assert min(each.latency_s for each in returned) >= 0.05
    assert set(Run.open(run.outcome.attempt).trajectories.query("place == 'trained'").prompt_tokens) == {27}


def test_cmlfq_learns_from_an_agent_although_no_turn_is_known_to_be_the_last(tmp_path):
    routing = "heterogeneous_rollout.scheduling={scheduler_type: cmlfq_cost}"
    run = train(tmp_path, ["use_tools"], routing)
    path = run.root / "evidence/cmlfq_tree"
    learnt = [(each.output_tokens, [r.tool for r in each.returns]) for each in read_history(path)]
    assert learnt == [(3 * (len(CALL) + 1), ["shell", "shell"])] * 2


def test_a_rewritten_history_is_another_sequence_and_the_simulator_plays_it_again(tmp_path):
    run = train(tmp_path, ["rewrite"], "executor.logging.samples=1")
    opening = "user: a long opening, and then think\nassistant: "
    assert sequences(run) == [
        f"{opening}[<think>hm</think>Hi, you$]\nuser: back\nassistant: [Hi, you$]",
        "user: sub-agent\nassistant: [Hi, you$]",
        f"{opening}Hi, you\nuser: again\nassistant: [Hi, you$]\nuser: more\nassistant: [Hi, you$]",
    ]
    assert run.steps[0]["agent_calls"] == {"first": 2, "merged": 4, "forked": 4, "retried": 0}
    dumped = json.loads((run.root / "samples/train-000001.jsonl").read_text())
    assert [turn["sequence"] for turn in dumped["turns"]] == [0, 1, 0, 2, 2]

    chunk = RecordedSource(run.root).next_chunk()
    whole = chunk.prompt_tokens[3] + chunk.output_tokens[3]
    main = chunk.prompt_tokens[0] + chunk.output_tokens[0]
    assert chunk.turns_back[1:5].tolist() == [1, 2, 1, 1]
    assert chunk.prefix_tokens[1:5].tolist() == [len("user: "), main, len(opening), whole]
    write_chunks([chunk], tmp_path / "copy")
    copy = RunSource(RunWorkload(path="copy"), base_dir=tmp_path).next_chunk()
    assert copy.forked_tokens.tolist() == chunk.forked_tokens.tolist()
    experiment = document(tmp_path, *SIZES)
    experiment.tree["workload"]["environment"] = {"kind": "agent"}
    apply_sets(experiment, ["workload.simulated={kind: run, path: %s}" % run.root])  # noqa: UP031
    simulate(resolve(experiment, {"sim": SimConfig}), tmp_path / "simulated")
    trained = sum(len(each.tokens) for each in run.trainer.batches[1].samples)
    for record in (run.outcome.attempt, tmp_path / "simulated"):
        assert Run.open(record).train_steps.num_tokens.tolist() == [trained]


def test_the_record_of_an_agent_that_compacts_and_delegates_has_the_sequences_that_were_trained(tmp_path):
    run = train(tmp_path, ["compact_and_delegate"])
    chunk = RecordedSource(run.root).next_chunk()
    samples = [len(each.tokens) for each in run.trainer.batches[1].samples if each.trajectory_id == 0]
    assert len(samples) == 3
    assert sorted(fork_lengths(chunk)[0]) == sorted(samples[:2])


@pytest.mark.parametrize("aggregation", ["sequence_mean", "token_mean"])
def test_forks_change_neither_the_advantages_nor_the_weights(aggregation):
    def sample(trajectory, reward, trained, is_fork=False):
        mask = np.arange(8) >= 8 - trained
        return Sample(
            trajectory, 0, np.ones(8, np.int32), mask, np.zeros(8, np.float32), reward, None, is_fork
        )

    whole = (sample(0, 1.0, 5), sample(1, 0.0, 2), sample(2, 0.25, 3))
    forked = (
        sample(0, 1.0, 1),
        sample(0, 1.0, 4, True),
        sample(1, 0.0, 0),
        replace(whole[1], is_fork=True),
        whole[2],
    )
    one, other = (
        plan_step(
            TrainBatch.from_bytes(TrainBatch(each).to_bytes()),
            normalize_std=True,
            aggregation=aggregation,
            max_length_tokens=8,
        )
        for each in (whole, forked)
    )
    assert other.advantages.tolist() == one.advantages[[0, 0, 1, 2]].tolist()
    assert other.weights.tolist() == one.weights[[0, 0, 1, 2]].tolist()
    assert (other.mean_reward, other.num_trajectories) == (one.mean_reward, 3)
    assert divisor_of(other, aggregation) == divisor_of(one, aggregation)


def test_parallel_calls_are_each_sampled_and_train_their_shared_answer_once(tmp_path):
    later = "\nuser: same\nassistant: [Hi, you$]"
    first, *others = sequences(train(tmp_path, ["in_parallel"]))
    assert first == f"user: hello\nassistant: [Hi, you$]{later}"
    assert others == [f"user: hello\nassistant: Hi, you${later}"] * 2


def test_a_retry_gets_the_first_answer(tmp_path):
    run = train(tmp_path, ["retry"])
    assert run.steps[0]["agent_calls"] == {"first": 2, "merged": 0, "forked": 0, "retried": 4}
    assert sequences(run)[0].endswith("[Hi, you$]")


def test_an_answer_that_the_agent_never_got_is_not_trained_on(tmp_path):
    abandoned, used = sequences(train(tmp_path, ["give_up"]))
    assert abandoned.endswith("assistant: Hi, you$")
    assert used.endswith("assistant: [Hi, you$]")


def test_limits_stops_streams_and_a_posted_reward_work_and_sampling_is_overridden_once(tmp_path, caplog):
    with caplog.at_level(logging.WARNING):
        run = train(tmp_path, ["use_the_protocol"])
    assert run.steps[0]["reward_mean"] == 0.5
    assert re.findall(r"the agent's (\S+) is overridden", caplog.text) == ["temperature=0", "seed=1"]
    assert sequences(run)[:2] == ["user: hello\nassistant: [Hi,]", "user: hello\nassistant: [Hi, ]"]


def test_bad_requests_get_openais_errors_and_cost_nothing(tmp_path):
    assert len(sequences(train(tmp_path, ["send_bad_input"], max_body_bytes=100_000, max_calls=2))) == 2


def test_an_async_function_gets_its_kwargs_and_is_evaluated(tmp_path):
    (tmp_path / "test.jsonl").write_text('{"do": "once"}\n')
    settings = {"function": f"{outside_agents.__file__}:run_async", "function_kwargs": {"bonus": 100}}
    run = train(tmp_path, ["once"], f"executor.evaluation.data_path={tmp_path}/test.jsonl", **settings)
    assert run.steps[0]["reward_mean"] == 107.5
    rows = [json.loads(line) for line in (run.root / "eval.jsonl").read_text().splitlines()]
    assert [(row["version"], row["reward_mean"] in (107, 108)) for row in rows] == [(0, True), (1, True)]


def test_a_command_prints_or_posts_its_reward_and_a_bare_number_is_none(tmp_path):
    command = f"{sys.executable} -S -P {outside_agents.__file__}"
    run = train(tmp_path, ["print", "post"], "total_steps=2", command=command)
    table = Run.open(run.outcome.attempt).trajectories.query("place == 'trained'")
    assert set(zip(table.prompt_id, table.reward > 0, table.ending, strict=True)) == {
        (0, True, "answer"),
        (1, True, "answer"),
    }
    assert {row["reward_mean"] for row in run.steps} == {7.5}
    (folder := tmp_path / "bare").mkdir()
    run = play(folder, plan_for(folder, ["neither"], "executor.outage_limit_s=0", command=command))
    assert re.search("have been failing.* reward", str(run.outcome.error))


FAULTS = {
    "crash": r"KeyError: 'no such thing' \(at .*outside_agents.py:\d+\)",
    "die": "ended with status 137",
    "hang_at_once": "more than timeout_s, 5 s",
    "forget": "neither returned nor posted a reward",
    "give_nan": "returned nan",
    "never_call": "without a call to the model",
}


def test_an_agent_that_fails_on_every_answer_is_dropped_and_counted(tmp_path):
    sets = (
        "workload.max_prompts=7",
        "total_steps=7",
        "max_concurrent_rollouts=14",
        "max_head_offpolicyness=7",
        "executor.outage_limit_s=0",
    )
    # Each row is a data source of its own, in which no answer works. Its group is sampled again once.
    rows = [{"do": each, "data_source": each} for each in (*FAULTS, "once")]
    run = play(tmp_path, plan_for(tmp_path, rows, *sets, timeout_s=5))
    assert (run.outcome.reason, run.outcome.error, len(run.steps)) == (EndReason.COMPLETED, None, 1)
    errors = [each.error for each in events(run, ev.TrajectoryScored) if each.ending != "interrupted"]
    errors += [each.message for each in events(run, ev.ActionFailed) if each.kind != "aborted"]
    assert {
        name: sum(bool(re.search(text, each)) for each in errors) for name, text in FAULTS.items()
    } == dict.fromkeys(FAULTS, 2)
    assert re.search("dropped in this attempt:.* 8 environment_failed, .*4 start_failed", " ".join(run.said))


def is_alive(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


def noted(folder):
    return [json.loads(path.read_text()) for path in folder.glob("agent-*")]


def test_no_process_or_key_outlives_its_trajectory(tmp_path, monkeypatch):
    monkeypatch.setenv("LIBRA_RUN_SECRET", "not for agents")

    def on_driver(run):
        step = run.trainer.step

        async def checked_step(batch, version):
            agents = noted(tmp_path)
            assert len(agents) == 2 * version
            assert not any(is_alive(pid) for each in agents for pid in each["pids"][1:])
            for each in agents:
                (tmp_path / f"ended-{each['key']}").touch()  # Later agents try these.
            return await step(batch, version)

        run.trainer.step = checked_step

    run = play(tmp_path, plan_for(tmp_path, ["leave_things"], "total_steps=2"), on_driver=on_driver)
    assert (run.outcome.error, [row["dropped"] for row in run.steps]) == (None, [{}, {}])
    assert len({each["key"] for each in noted(tmp_path)} - {run.plan.secret}) == 4


def until(predicate):
    deadline = time.monotonic() + 200
    while not predicate():
        assert time.monotonic() < deadline
        time.sleep(0.05)


def test_nothing_outlives_a_killed_driver(tmp_path):
    code = (
        f"import {__name__} as t; t.train(t.Path({str(tmp_path)!r}), [dict(do='leave_things', sleep_s=600)])"
    )
    with subprocess.Popen([sys.executable, "-c", code], cwd=ROOT) as driver:
        try:
            until(lambda: len(noted(tmp_path)) == 2 or driver.poll() is not None)
            pids = [pid for each in noted(tmp_path) for pid in each["pids"]]
            assert list(map(is_alive, pids)) == [True] * 6
        finally:
            os.kill(driver.pid, signal.SIGKILL)
    until(lambda: not any(map(is_alive, pids)))


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"function": ""}, "set either function"),
        ({"function": "missing.py:run"}, "no such file"),
        ({"function": "tests.support.outside_agents:walk"}, "has no function 'walk'"),
        ({"function": "tests.support.outside_agents:user"}, r"must take \(row, base_url, api_key\)"),
        ({"function": "no_such_module:run"}, "importing it failed with ModuleNotFoundError"),
        ({"command": "no-such-program"}, "status 127; its output ends with .*not found"),
        ({"timeout_s": 0}, "timeout_s must be positive"),
    ],
)
def test_an_agent_that_cannot_run_is_refused_before_the_run(tmp_path, settings, message):
    with pytest.raises(UserError, match=message):
        check_prompts(plan_for(tmp_path, ["once"], **settings), tokens_of(tmp_path))


@pytest.mark.parametrize(
    ("text", "content", "calls"),
    [
        (CALL + CALL[12:], "Let me look.", [("shell", '{"n": 1}')] * 2),
        (f"<think>{CALL}</think>No.", None, []),
        (f"<think>{CALL}", None, []),
        ('<tool_call>{"name": "shell", "argum', None, []),
        (
            '<tool_call>{"name": "x", "arguments": {"a": "</think>"}}</tool_call>',
            "",
            [("x", '{"a": "</think>"}')],
        ),
        ('{"name": "shell", "parameters": {"n": 2}}', "", [("shell", '{"n": 2}')]),
        ('{"name": "Ada"}', None, []),
        (
            "<think>a</think>\n<function=shell><parameter=n>\n3\n</parameter><parameter=s>4</parameter></function>",
            "<think>a</think>",
            [("shell", '{"n": 3, "s": "4"}')],
        ),
    ],
)
def test_tool_calls_are_split_from_the_content(text, content, calls):
    request = read_chat({"messages": [outside_agents.user("")], "tools": outside_agents.TOOLS})
    reply = reply_of(text, request, None)
    assert (reply.content, list(reply.calls)) == (text if content is None else content, calls)
    assert reply_of(text, request, ParsedCall("engine", "{}")).calls == (("engine", "{}"),)


def test_a_blocking_step_is_interrupted_and_tried_again(tmp_path, capsys):
    environment = {"kind": f"{Twin.__module__}:Twin", "block_s": 600}
    run = play(tmp_path, plan_with(tmp_path, environment, *SIZES, "executor.hang_timeout_s=5"))
    assert run.outcome.reason is EndReason.STEPS_DONE
    assert [each.reward for each in run.trainer.batches[1].samples] == [1, 1]
    assert "step of trajectory 0 (task 0) blocked the run for 2.5 s" in capsys.readouterr().err
