"""Rewards in TRL's form score whole groups, in whole runs on stand-in engines and in the simulator."""

import json
import logging
import re
import threading
from collections import defaultdict
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import sim
from executor.startup.checks.preflight import look_at_environment
from executor.startup.checks.preview import check_prompts
from executor.tasks.rewards.reward_function import RewardPool
from libra.core.errors import UserError
from libra.usercode.snapshot import identity
from sim.validation.replay import replay
from tests.support import fake_run, fake_server
from tests.support.fake_run import FakeTrainer, plan_with, run_fake

EXAMPLE = Path(__file__).parents[5] / "examples/judge/judge.py"
SIMULATED = {
    "name": "judged", "model_arch_config": "Qwen3-0.6B", "hardware_config": "H100", "train_gpus": 1, "batch_size": 16,
    "cluster": {"num_nodes": 1, "gpus_per_node": 2}, "trainer": {"logits_chunk_tokens": 1024},
    "heterogeneous_rollout": {"instances": [{"tp": 1}], "max_model_len": 4096},
    "workload": {"kind": "preset", "preset": "dapo_math", "max_new_tokens": 200, "max_context_tokens": 4096},
}  # fmt: skip
SOURCE = """
import time
from executor.tasks.tools.result import EnvironmentFailed

def rank(prompts, completions, number, log_metric, log_extra, **kwargs):
    assert len(set(prompts)) == len(set(number)) == 1
    log_metric("size", len(completions))
    log_extra("place", range(len(completions)))
    return [float(place) for place in range(len(completions))]

async def step(completion_ids, trainer_state):
    return [trainer_state.global_step / trainer_state.max_steps] + [None] * (len(completion_ids) - 1)

def per_token(completion_ids, **kwargs):
    return [1 / len(ids) for ids in completion_ids]

def constant(completions):
    return [1.0] * len(completions)

def length(response):
    return len(response)

def fails_for_some(response, row):
    if response < "h":
        raise EnvironmentFailed("no answer")
    return 0.0

def odd_ones(completions, number, how):
    if number[0] % 2 == 0:
        return [0.0] * len(completions)
    if how == "hang":
        time.sleep(600)
    return [0.0] if how == "short" else 1 / 0
"""


@pytest.fixture(autouse=True)
def varied_answers(monkeypatch):
    """Let the stand-in engines say other letters in each completion."""
    rng = np.random.default_rng(0)
    monkeypatch.setattr(fake_server, "next_token", lambda *_: int(rng.integers(97, 123)))


def planned(folder, functions, *sets, source=SOURCE, **settings):
    (folder / "rows.jsonl").write_text(
        "".join(f'{{"prompt": "Say {n}.", "number": {n}}}\n' for n in range(12))
    )
    (folder / "rewards.py").write_text(source)
    parts = [each if isinstance(each, dict) else {"function": f"rewards.py:{each}"} for each in functions]
    environment = {"kind": "dataset", "data_path": "rows.jsonl", "rewards": parts, **settings}
    return plan_with(folder, environment, "max_head_offpolicyness=0", "executor.debug=true", *sets)


def trained(folder, *given, **settings):
    run = run_fake(folder, given=planned(folder, *given, **settings), limit_s=120)
    assert run.outcome.error is None
    assert replay(run.outcome.attempt).difference == ""
    return run


def groups_of(run):
    groups = defaultdict(list)
    for batch in run.trainer.batches.values():
        for sample in batch.samples:
            groups[sample.group_id].append(sample.reward)
    return list(groups.values())


@pytest.mark.parametrize(
    "sets",
    [
        ("max_concurrent_rollouts=1",),
        ("stream_training=true", "max_head_offpolicyness=1"),
        ("partial_rollout=false", "max_concurrent_rollouts=3"),
        ("policies.training.dynamic_sampling=true",),
        ("policies.admission={kind: over_provision, surplus: drop}",),
        ("policies.admission={kind: kv_aware}", "start_ahead.enabled=true"),
    ],
)
def test_a_group_is_scored_in_one_call_and_the_record_has_its_rewards(tmp_path, sets):
    run = trained(tmp_path, ["rank"], *sets)
    assert groups_of(run) == [[0, 1, 2, 3]] * 6
    assert [(step["logged"], step["reward_mean"]) for step in run.steps] == [({"size": 4}, 1.5)] * 3
    rows = pd.read_parquet(run.outcome.attempt / "trajectories.parquet").query("place == 'trained'")
    assert rows.reward.tolist() == rows.sample_index.tolist()
    sample = json.loads((run.root / "samples/train-000001.jsonl").read_text().splitlines()[1])
    assert sample["logged"] == {"place": sample["sample"]}


def test_every_form_adds_up_and_sees_the_step_also_in_evaluation_and_after_a_resume(tmp_path):
    sets = (
        "total_steps=4",
        f"executor.evaluation={{data_path: {tmp_path}/rows.jsonl, max_tasks: 3, n_samples: 3}}",
    )
    functions = ["rank", "step", "length", "constant"]
    first = run_fake(tmp_path, given=planned(tmp_path, functions, *sets), trainer=FakeTrainer(fail_at=3))
    assert "out of luck" in str(first.outcome.error)
    run = trained(tmp_path, functions, *sets, source="# A comment.\n" + SOURCE.replace("[1.0] *", "[2.0] *"))
    assert [step["reward_parts"]["step"] for step in run.steps] == [0, 0.25, 0.5, 0.75]
    for step in run.steps:
        parts = step["reward_parts"]
        assert step["reward_mean"] == pytest.approx(
            1.5 + parts["step"] / 4 + parts["length"] + parts["constant"]
        )
    evaluations = [json.loads(line) for line in (run.root / "eval.jsonl").read_text().splitlines()]
    assert [
        (row["curve"], row["reward_parts"]["rank"], row["reward_parts"]["step"]) for row in evaluations
    ] == [
        (0, 1, 0),
        (1, 1, 0.5),
        (1, 1, 1),
    ]
    assert [line for line in run.said if "changed" in line] == [
        "warning: the reward constant changed after step 2",
        "warning: the code in rewards.py changed after step 2",
        "warning: the evaluation changed after step 2 (the reward constant, the code in rewards.py), so it "
        "starts curve 1 of eval.jsonl",
    ]


def test_a_reward_that_never_varies_within_a_group_is_named(tmp_path, capsys):
    trained(tmp_path, ["rank", "constant"])
    said = "".join(capsys.readouterr())
    assert re.findall(r"the reward (\w+) has not varied within any of (\d+) groups", said) == [
        ("constant", "6")
    ]


def test_the_rest_of_a_group_is_scored_without_a_dropped_trajectory(tmp_path):
    run = trained(tmp_path, ["rank", "fails_for_some"], "total_steps=5", "executor.outage_limit_s=1")
    groups = groups_of(run)
    assert all(rewards == list(range(len(rewards))) for rewards in groups)
    assert min(map(len, groups)) < 4


@pytest.mark.parametrize(
    ("how", "said"),
    [
        ("short", "not a list with a reward for each of its 4 completions"),
        ("raise", r"ZeroDivisionError: .*rewards.py:\d+"),
        ("hang", "took more than reward_timeout_s, 1 s for each"),
    ],
)
def test_a_group_that_one_function_always_fails_on_teaches_nothing(tmp_path, capsys, how, said):
    faulty = {"function": "rewards.py:odd_ones", "kwargs": {"how": how}}
    run = trained(tmp_path, ["rank", faulty], "total_steps=1", "workload.shuffle=false", reward_timeout_s=1)
    # If no later call shows that the function works, another prompt takes the failing one's place.
    is_odd = [number % 2 for number in run.steps[0]["prompts"]]
    assert sorted(groups_of(run)) == sorted([0] * 4 if each else [0, 1, 2, 3] for each in is_odd)
    assert re.search(rf"rewards.py:odd_ones, task 1 .*{said}", "".join(capsys.readouterr()))


def test_the_trial_call_has_a_whole_group_with_tokens(tmp_path):
    lines = look_at_environment(planned(tmp_path, ["per_token", "step"]).environment)
    assert lines[1:] == ["each prompt's 4 completions go to per_token, step in one call, as a group"]
    source = "def rank(completions, missing): ..."
    with pytest.raises(UserError, match=r"scoring a trial group: .*rewards.py:rank.*'missing'"):
        look_at_environment(planned(tmp_path, ["rank"], source=source).environment)


class Judge(BaseHTTPRequestHandler):
    """Prefers the answers that come last in the alphabet."""

    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        assert (self.path, body["model"]) == ("/v1/chat/completions", "judge")
        answers = [
            json.loads(each) for each in re.findall(r"Answer \d+: (.*)", body["messages"][0]["content"])
        ]
        order = sorted(range(len(answers)), key=answers.__getitem__, reverse=True)
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps({"choices": [{"message": {"content": f"My ranking: {order}"}}]}).encode())

    def log_message(self, *_):
        pass


def test_the_example_trains_on_the_ranks_of_a_judge(tmp_path):
    with ThreadingHTTPServer(("127.0.0.1", 0), Judge) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        kwargs = {"url": f"http://127.0.0.1:{server.server_port}/v1", "model": "judge"}
        try:
            run = trained(tmp_path, [{"function": f"{EXAMPLE}:ranked", "kwargs": kwargs}], "total_steps=1")
        finally:
            server.shutdown()
    samples = run.trainer.batches[1].samples
    for group in (samples[:4], samples[4:]):
        by_text = sorted(group, key=lambda s: fake_run.ByteTokenizer().decode(s.tokens[s.loss_mask].tolist()))
        assert [each.reward for each in by_text] == pytest.approx([0, 1 / 3, 2 / 3, 1])
    assert run.steps[0]["group_reward_s"] > 0


AGENT = """
import json, urllib.request

def run(row, base_url, api_key):
    messages = [{"role": "user", "content": "Go."}]
    for _ in range(2):
        body = json.dumps({"model": "any", "messages": messages, "max_tokens": 4}).encode()
        request = urllib.request.Request(f"{base_url}/chat/completions", body, {"Authorization": f"Bearer {api_key}"})
        answer = json.load(urllib.request.urlopen(request))["choices"][0]["message"]
        messages += [answer, {"role": "user", "content": "On."}]
    return 10.0 if row["number"] % 2 else None

def judge(prompts, completions, number, **kwargs):
    assert prompts == [[{"role": "user", "content": "Go."}]] * 4
    assert all([message["role"] for message in each] == ["assistant", "user", "assistant"] for each in completions)
    return [0, 1, 2, 3]
"""


def test_a_group_of_agents_is_scored_beside_their_own_rewards(tmp_path):
    (tmp_path / "agent.py").write_text(AGENT)
    (tmp_path / "rows.jsonl").write_text('{"number": 0}\n{"number": 1}\n')
    environment = {"kind": "agent", "data_path": "rows.jsonl", "function": "agent.py:run"}
    environment["rewards"] = [{"function": "agent.py:judge", "weight": 2}]
    sets = "total_steps=1", "max_head_offpolicyness=0"
    run = run_fake(tmp_path, given=plan_with(tmp_path, environment, *sets), limit_s=120)
    assert run.outcome.error is None
    assert sorted(groups_of(run)) == [[0, 2, 4, 6], [10, 12, 14, 16]]
    assert run.steps[0]["reward_parts"] == {"agent": 10, "judge": 1.5}
    assert replay(run.outcome.attempt).difference == ""


def test_an_oversized_prompt_is_skipped_and_counted_without_being_tokenised(tmp_path, monkeypatch, caplog):
    encode = fake_run.ByteTokenizer.__call__

    def guarded(self, text, **options):
        assert len(text) < 1000
        return encode(self, text, **options)

    monkeypatch.setattr(fake_run.ByteTokenizer, "__call__", guarded)
    (tmp_path / "huge.jsonl").write_text(f'{{"prompt": "{"word " * 200_001}"}}\n{{"prompt": "Hello."}}\n')
    sets = "total_steps=1", "workload.shuffle=false", f"executor.evaluation.data_path={tmp_path}/huge.jsonl"
    plan = planned(tmp_path, ["length"], *sets, data_path="huge.jsonl")
    with pytest.raises(UserError, match=r"or set workload\.environment\.skip_bad_rows: true"):
        check_prompts(plan, fake_run.tokens_of(tmp_path))
    plan = planned(tmp_path, ["length"], *sets, data_path="huge.jsonl", skip_bad_rows=True)
    with caplog.at_level(logging.WARNING):
        check_prompts(plan, fake_run.tokens_of(tmp_path))
    assert re.search(r"huge.jsonl.*1: its prompt exceeds 1,000,000 characters \(1 of 2 tasks\)", caplog.text)
    run = run_fake(tmp_path, given=plan)
    assert run.prompts == [1, 3]
    assert run.steps[0]["dropped"]["prompt_too_long"] >= 8


def test_a_reward_is_identified_by_its_code_and_the_values_that_it_uses():
    def digest(source):
        exec(source, names := {"__name__": "mine"})
        return identity(names["score"])[0]

    source = (
        "LIMIT = 3\ndef short(text): return len(text) < LIMIT\ndef score(response): return short(response)"
    )
    assert digest(source) == digest(f"# A comment.\nUNUSED = 1\n{source}")
    assert len({digest(each) for each in (source, source.replace("3", "4"), source.replace("<", ">"))}) == 3


def test_a_helper_in_another_file_is_part_of_a_reward(tmp_path):
    (tmp_path / "mine.py").write_text("import helper\ndef score(response): return helper.scale()")
    digests = set()
    for scale in (1, -1000):
        (tmp_path / "helper.py").write_text(f"def scale(): return {scale}")
        digests.add(RewardPool(str(tmp_path / "mine.py"), "score").digest)
    assert len(digests) == 2


@pytest.mark.parametrize("more", [{}, {"policies.training.dynamic_sampling": True}])
def test_the_simulator_delays_each_on_policy_step_by_the_reward_of_its_last_group(tmp_path, more):
    def simulated(name, seconds):
        settings = {
            "total_steps": 2,
            "max_head_offpolicyness": 0,
            "sim.debug": True,
            "sim.group_reward_s": seconds,
        }
        return sim.run(SIMULATED, set=settings | more, out=tmp_path / name)

    plain, judged = simulated("plain", 0), simulated("judged", 100)
    delay_s = judged.summary["makespan_s"] - plain.summary["makespan_s"]
    assert delay_s > 200 if more else delay_s == pytest.approx(200, abs=10)
    assert judged.trajectories.query("place == 'trained'").reward.notna().all()
    assert replay(tmp_path / "judged").difference == ""
