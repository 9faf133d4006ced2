"""A run judges its engines by their progress. All of this runs on virtual time."""

import json
from dataclasses import replace

import pytest

from libra.core.ids import EndReason
from libra.record.learning import read_curve
from libra.record.reader import Run
from tests.support import fake_server
from tests.support.fake_run import FakeTrainer, plan_with, run_fake
from tests.support.fake_server import FakeConfig
from tests.support.virtual_time import use_virtual_time

GENERATE = "/inference/v1/generate"
FAKE = FakeConfig(max_model_len=64, vocab_size=128, tokens_per_s=10, stream_interval_tokens=1)
JOB = (
    *("total_steps=4", "max_head_offpolicyness=0", "executor.sampling.max_new_tokens=20"),
    *("executor.metrics_period_s=5", "executor.engines.health_period_s=5", "policies.recovery.restart_delay_s=1"),
)  # fmt: skip
SILENCE = "executor.engines.silence_timeout_s=2"
LIMIT = "executor.engines.request_timeout_s=2"
EVALUATION = "executor.evaluation={max_tasks: 4}"


@pytest.fixture
def play(tmp_path, monkeypatch):
    """Runs the job. `fault` gets the servers in the first train step."""
    use_virtual_time(monkeypatch)

    def run(*sets, fault=lambda servers: None, turn_tokens=8, **more):
        servers = []

        class Trainer(FakeTrainer):
            async def step(self, batch, version):
                if version == 1:
                    fault(servers)
                return await super().step(batch, version)

        task = {
            "kind": "tests.support.talk:Talk",
            "num_turns": 1,
            "turn_tokens": turn_tokens,
            "num_tasks": 100,
        }
        plan = plan_with(tmp_path, task, *JOB, *sets)
        more = {"fake": FAKE, "on_servers": servers.extend, "trainer": Trainer()} | more
        return run_fake(tmp_path, given=plan, limit_s=1e5, **more)

    return run


def lost(run):
    events = Run.open(run.outcome.attempt).events
    return set(events[events["type"] == "ReplicaLost"].replica_id)


def assert_whole(run):
    assert run.outcome.error is None
    assert [step["num_trajectories"] for step in run.steps] == [8] * 4
    assert sorted(run.prompts) == list(range(8))


def slow_down(server, tokens_per_s):
    server.engine.config = replace(server.engine.config, tokens_per_s=tokens_per_s)


@pytest.mark.parametrize(
    ("faults", "limit", "said"),
    [
        ({"refuse": 500}, SILENCE, "its turns keep failing"),
        ({"refuse": 400}, SILENCE, "its turns keep failing"),
        ({"stuck": {GENERATE}}, SILENCE, "it has sent no token for 2 s"),
        ({"stuck": {GENERATE}}, LIMIT, "it sends no tokens"),
        ({"error_after_tokens": 1}, SILENCE, "status 500: made to fail"),
    ],
)
def test_a_failing_replica_is_restarted_and_batches_stay_whole(play, capsys, faults, limit, said):
    def fault(servers):
        servers[1].faults = replace(servers[1].faults, **faults)

    run = play(limit, fault=fault)
    assert_whole(run)
    assert lost(run) == {1}
    assert said in capsys.readouterr().err


def test_turns_that_break_off_on_a_replica_that_passes_trials_continue(play, capsys):
    run = play(fault=lambda servers: setattr(servers[1].faults, "break_after_tokens", 5), turn_tokens=20)
    assert_whole(run)
    assert lost(run) == set()
    assert "a turn broke off and continues" in capsys.readouterr().err


@pytest.mark.parametrize("limit", [SILENCE, LIMIT])
def test_a_slow_replica_with_a_queue_is_left_alone(play, capsys, limit):
    fake = replace(FAKE, max_num_seqs=2)
    run = play(limit, fault=lambda servers: slow_down(servers[1], 1), fake=fake)
    assert_whole(run)
    assert lost(run) == set()
    assert "a turn failed" not in capsys.readouterr().err


def test_a_turn_has_no_limit_on_its_length_by_default(play):
    slow = ("executor.metrics_period_s=500", "executor.engines.health_period_s=500")
    run = play(*slow, turn_tokens=3, fake=replace(FAKE, tokens_per_s=1 / 400))
    assert_whole(run)
    turns = Run.open(run.outcome.attempt).turns
    assert len(turns) == 32
    assert (turns.finished_s - turns.submitted_s).min() > 600


@pytest.mark.parametrize("limit", [SILENCE, LIMIT])
def test_a_long_weight_load_is_no_silence(play, limit):
    def fault(servers):
        servers[1].faults.slow["/collective_rpc"] = 7

    run = play(limit, "max_head_offpolicyness=2", "partial_rollout=true", "total_steps=6", fault=fault)
    assert (run.outcome.error, lost(run)) == (None, set())
    turns = Run.open(run.outcome.attempt).turns
    assert (turns.finished_s - turns.submitted_s).max() > (7 if limit is SILENCE else 1.9)


def test_if_every_replica_fails_the_run_stops_with_their_error_and_resumes(play):
    def fault(servers):
        for server in servers:
            server.faults.refuse = 500

    rare = "executor.checkpoint.interval_steps=100"
    run = play(rare, fault=fault)
    assert run.outcome.reason is EndReason.STALLED
    assert "all engines are lost" in str(run.outcome.error)
    assert "status 500: made to refuse" in str(run.outcome.error)
    resumed = play(rare)
    assert_whole(resumed)
    assert 1 not in resumed.trainer.batches


@pytest.fixture
def refused_prompts(monkeypatch):
    """Every engine answers 500 to the prompts that the list's one function accepts."""
    generate, rules = fake_server.FakeServer._generate, []

    async def picky(server, request):
        if rules[0](tuple((await request.json())["token_ids"])):
            return fake_server._error("not this prompt", 500)
        return await generate(server, request)

    monkeypatch.setattr(fake_server.FakeServer, "_generate", picky)
    return rules


def test_a_prompt_that_every_engine_fails_costs_no_restart_and_no_evaluation(play, refused_prompts):
    first = {}
    refused_prompts.append(lambda prompt: first.setdefault("prompt", prompt) == prompt)
    run = play(EVALUATION)
    assert (run.outcome.error, lost(run)) == (None, set())
    rows = read_curve(run.root / "eval.jsonl")
    assert [(row["version"], row["num_tasks"], row["num_failed"]) for row in rows] == [(0, 4, 1), (4, 4, 1)]


def test_an_evaluation_continues_a_turn_at_its_time_limit(play):
    def samples(run):
        files = sorted((run.root / "samples").glob("eval*"))
        return [json.loads(line) for file in files for line in file.read_text().splitlines()]

    slow = play(EVALUATION, LIMIT, fake=replace(FAKE, tokens_per_s=0.8), out="slow")
    assert_whole(slow)
    rows = read_curve(slow.root / "eval.jsonl")
    assert [(row["num_failed"], row["output_tokens_mean"]) for row in rows] == [(0, 8), (0, 8)]
    assert samples(slow) == samples(play(EVALUATION, out="fast")) != []


def test_an_evaluation_leaves_a_failing_replica(play):
    run = play(EVALUATION, on_servers=lambda servers: setattr(servers[1].faults, "refuse", 500))
    assert_whole(run)
    rows = read_curve(run.root / "eval.jsonl")
    assert [(row["num_tasks"], row["num_failed"]) for row in rows] == [(4, 0), (4, 0)]
