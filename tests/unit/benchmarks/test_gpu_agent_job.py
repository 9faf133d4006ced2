"""Libra and TRL get the same recorded turns, and each side notices if it did other work."""

import asyncio
import dataclasses
from types import SimpleNamespace

import pytest

from benchmarks.gpu.plan import FULL, SMALL
from benchmarks.gpu.shapes import shape_of, write_model
from benchmarks.gpu.trace import Turn
from benchmarks.gpu.whole_run.e2e import _predict, other_work, step_times, write_experiment
from benchmarks.gpu.whole_run.trl_script import Script
from libra.config.document import load_document
from libra.record.reader import Run

JOB = SMALL.agent_job


def test_the_job_has_the_recorded_lengths_and_tool_times():
    job = FULL.agent_job
    trajectories = job.trajectories()
    assert [each.trajectory_id for each in trajectories[:4]] == ["tb0_000", "tb2_000", "tb3_000", "tb0_001"]
    assert trajectories[0].turns[:2] == (Turn(1618, 44, 0.02), Turn(1722, 64, 0.028))
    assert {each.turns[-1].tool_latency_s for each in trajectories} == {0}
    assert (len(trajectories), sum(each.num_tokens for each in trajectories)) == (48, 122_438)
    prompts = [len(text) for text in job.texts() for _ in range(job.samples)]
    assert prompts == [each.turns[0].prompt_tokens for each in trajectories] * (job.steps + 1)


@pytest.fixture(scope="module")
def simulated(tmp_path_factory):
    folder = tmp_path_factory.mktemp("agent")
    model = write_model(folder / "model", shape_of("qwen3-4b"), "bfloat16")
    _predict(load_document(write_experiment(folder, JOB, "Qwen3-4B", "H200", str(model))), folder, JOB)
    return Run.open(folder / "predicted")


def test_a_run_is_checked_against_the_job(simulated):
    def with_tables(**tables):
        return SimpleNamespace(**{"turns": simulated.turns, "events": simulated.events} | tables)

    assert other_work(simulated, JOB) is None
    assert other_work(simulated, dataclasses.replace(JOB, turns=2)) == "trajectory 0 has other lengths"
    no_waits = simulated.turns.assign(submitted_s=0.0, finished_s=0.0)
    assert "did not wait" in other_work(with_tables(turns=no_waits), JOB)
    fewer = simulated.events.assign(num_tokens=100)
    assert other_work(with_tables(events=fewer), JOB) == "it trained on 300 tokens"


def test_an_engine_that_never_sleeps_leaves_the_step_whole(simulated):
    actions = simulated.actions.query("type not in ('SleepReplica', 'WakeReplica')")
    times = step_times(SimpleNamespace(events=simulated.events, actions=actions), JOB)
    assert (times["sleep_s"], times["wake_s"]) == (0, 0)
    assert times["rollout_s"] + times["train_s"] + times["publish_s"] == pytest.approx(times["step_s"])


def engine(prompts, sampling_params):
    answers = ([SimpleNamespace(token_ids=[0] * each.max_tokens)] for each in sampling_params)
    return [
        SimpleNamespace(prompt_token_ids=prompt, outputs=answer)
        for prompt, answer in zip(prompts, answers, strict=True)
    ]


async def play(script, markup=""):
    """Follow TRL's tool loop, with a token for each character. Returns what follows each prompt."""
    prompts = [text for text in JOB.texts()[: JOB.prompts] for _ in range(JOB.samples)]
    texts, unfinished = list(prompts), range(JOB.batch_size)
    while unfinished:
        outputs = script.generate(engine, [texts[i] for i in unfinished], SimpleNamespace())
        calling = []
        for i, output, reply in zip(unfinished, outputs, script._replies, strict=True):
            texts[i] += "o" * len(output.outputs[0].token_ids)
            for call in reply.get("tool_calls", ()):
                texts[i] += markup + await script.shell(**call["function"]["arguments"])
                calling.append(i)
        unfinished = calling
    return [text.removeprefix(prompt) for text, prompt in zip(texts, prompts, strict=True)]


def test_trl_plays_the_same_turns_and_tool_times(monkeypatch):
    waits_s = []

    async def sleep(seconds):
        waits_s.append(seconds)

    monkeypatch.setattr(asyncio, "sleep", sleep)
    script = Script(JOB)
    completions = asyncio.run(play(script))
    assert [text.count("o") for text in completions] == JOB.lengths()
    assert sorted(waits_s) == sorted(
        turn.tool_latency_s for each in JOB.trajectories() for turn in each.turns[:-1]
    )
    with pytest.raises(RuntimeError, match="answers do not have the job's lengths"):
        script.end_step([text[1:] for text in completions])
    script.end_step(completions)
    with pytest.raises(RuntimeError, match="has not made the job's tool calls"):
        script.end_step(completions)
    with pytest.raises(RuntimeError, match="turn 1 does not have the job's lengths"):
        asyncio.run(play(script, markup="<"))
