"""A turn that is cut at random points equals a whole one: by the rules alone, and in whole runs on stand-ins."""

import json
import random

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from libra.core.continuation import ENDED, Continuation
from libra.core.ids import EndReason
from libra.record.reader import Run
from tests.support import fake_server
from tests.support.cutting import interrupt, scripted_token
from tests.support.examples import IS_SOAK, examples, soak_except
from tests.support.fake_run import plan_with, run_fake
from tests.support.fake_server import FakeConfig
from tests.unit.executor.runtime.test_colocation import SharingTrainer

PIECES = (b"a", b"b", b"ab", b" a", b" ", b"", b"\xe9", b"\xbe\x98", b"\xe9\xbe", b"\x98", b"a\xe9", b"<end>")
END = len(PIECES) - 1
WORDS = ([0], [1], [2], [3], [4], [5], [6, 7], [8, 9], [10, 7])
PROMPT = [0, 1, 3, 6, 7, 1, 1, 4, 0]


def decode(token_ids):
    """It drops a leading space, as SentencePiece does."""
    return b"".join(PIECES[token] for token in token_ids).decode(errors="replace").removeprefix(" ")


def generate(script, context, max_tokens, stop):
    """Answer one request as vLLM does, which takes a prompt that ends inside a character for output."""
    shown = "" if decode(context).endswith("\ufffd") else decode(context)
    output = []
    for token in script[len(context) - len(PROMPT) :]:
        output.append(token)
        text = decode(context + output)[len(shown) :]
        if token == END or (not text.endswith("\ufffd") and any(each in text for each in stop)):
            return output, "stop"
        if len(output) == max_tokens:
            return output, "length"
    raise AssertionError("the request goes on after the end of the turn")


@settings(max_examples=examples(4000))
@given(
    words=st.lists(st.sampled_from(WORDS), max_size=60),
    stop=st.lists(st.text("ab 龘", min_size=1, max_size=5), max_size=3),
    limit=st.integers(1, 100),
    seed=st.integers(0, 99),
)
@example(words=[[10, 7]], stop=["a"], limit=2, seed=1)
@example(words=[[6, 7], [0]], stop=["ab"], limit=9, seed=1)
@example(words=[[3], [1], [0]], stop=[" ab"], limit=9, seed=1)
def test_the_rules_end_a_cut_turn_where_the_engine_ends_a_whole_one(words, stop, limit, seed):
    script, rng = [token for word in words for token in word] + [END], random.Random(seed)
    turn, reason = [], ""
    while reason not in ENDED:
        left, chunk = limit - len(turn), rng.choice((1, 1, 2, 3, 20, 100))
        output, reason = generate(script, PROMPT + turn, min(chunk, left), stop)
        if rng.random() < 0.3:
            output, reason = output[: rng.randrange(len(output))], rng.choice(("abort", "broken"))
        count, reason = Continuation(PROMPT + turn, len(turn), (END,), stop, decode).ending(
            output, reason, left
        )
        turn += output[:count]
    assert (turn, reason) == generate(script, PROMPT, limit, stop)


BATCH = 16 if IS_SOAK else 8
NUM_TASKS = BATCH // 2
SIZES = (
    *(f"batch_size={BATCH}", "n_samples=2", "executor.logging.samples=100", "executor.metrics_period_s=0.02"),
    *("heterogeneous_rollout.max_model_len=256", "executor.trainer.max_seq_length_tokens=256"),
    *("executor.sampling.max_new_tokens=70", "heterogeneous_rollout.engine.max_num_seqs=64"),
)
ENVIRONMENTS = {
    "tools": {"kind": "tests.support.cutting:Tools", "num_tasks": NUM_TASKS},
    "agent": {"kind": "agent", "data_path": "rows.jsonl", "function": "tests.support.outside_agents:run"},
}
ONE_STEP = ("total_steps=1", "max_head_offpolicyness=0")
SETS = {
    "chunk": ONE_STEP,
    "abort": ONE_STEP,
    "lost": (
        *ONE_STEP,
        "policies.recovery={max_turn_failures: 1000}",
        "executor.engines.lost_after_failures=1000",
    ),
    "sleep": (
        "total_steps=3",
        "colocate=true",
        "executor.weight_sync.mode=direct",
        f"max_concurrent_rollouts={BATCH + BATCH // 2}",
    ),
}


def train(folder, environment, *sets, on_servers=lambda servers: None):
    """Return the run, and the distinct trained sequences and logged episodes."""
    numbers = range(8)[-NUM_TASKS:]  # In the last four, the agent reaches every stop string.
    rows = ({"do": "with_stops_and_limits", "number": number} for number in numbers)
    (folder / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    plan = plan_with(folder, ENVIRONMENTS[environment], *SIZES, *sets)
    fake = FakeConfig(max_model_len=256, stream_interval_tokens=1)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(fake_server, "next_token", scripted_token)
        run = run_fake(
            folder, given=plan, fake=fake, trainer=SharingTrainer(), on_servers=on_servers, limit_s=300
        )
    assert (run.outcome.reason, run.outcome.error) == (EndReason.STEPS_DONE, None)
    assert not any(step["dropped"] for step in run.steps)
    sequences = {
        (each.tokens.tobytes(), each.loss_mask.tobytes(), each.rollout_logprobs.tobytes(), each.reward)
        for batch in run.trainer.batches.values()
        for each in batch.samples
    }
    lines = (line for file in run.root.glob("samples/*") for line in file.read_text().splitlines())
    return run, sequences, {json.dumps(json.loads(line)["turns"]) for line in lines}


@pytest.fixture(scope="module", params=ENVIRONMENTS)
def whole(request, tmp_path_factory):
    _, sequences, episodes = train(tmp_path_factory.mktemp("whole"), request.param, *ONE_STEP)
    turns = [turn for episode in episodes for turn in json.loads(episode)]
    assert {turn["finish_reason"] for turn in turns} == {"stop", "length"}
    assert all(any(turn["output"].endswith(end) for turn in turns) for end in ("END", "\n\n", "</tool_call>"))
    return request.param, sequences, episodes


@pytest.mark.parametrize("seed", soak_except(range(8), 0))
@pytest.mark.parametrize("how", SETS)
def test_a_run_with_cut_turns_trains_what_one_with_whole_turns_does(tmp_path, whole, how, seed):
    environment, *expected = whole
    router = {"scheduler_type": "tests.support.cutting:Cutter", "aborts": how == "abort"}
    router["longest_chunk"] = 7 if how == "chunk" else 30 * (seed % 2)

    def on_servers(servers):
        if how != "chunk":
            interrupt(servers, how, seed, first_late=BATCH)

    sets = (*SETS[how], f"seed={seed}", f"heterogeneous_rollout.scheduling={json.dumps(router)}")
    run, *found = train(tmp_path, environment, *sets, on_servers=on_servers)
    assert found == expected
    turns = Run.open(run.outcome.attempt).turns
    cut = turns[turns.status == "aborted"]
    assert (cut.output_tokens > 0).any()
    if how != "sleep":
        assert (turns.groupby(["trajectory_id", "turn"]).replica_id.nunique() > 1).any()
