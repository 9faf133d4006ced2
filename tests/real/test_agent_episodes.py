"""Random agents against an independent count, which compares the engines' log with what the agents have received."""

import json
import random
from collections import Counter, defaultdict
from statistics import fmean

import pytest

from tests.support import bpe_run
from tests.support.random_agent import FAULTS, LIMITS, MOVES

pytestmark = pytest.mark.real

LIMIT_REWARD = -3.0
ENDINGS = (*LIMITS, *FAULTS, "", "", "")


def answer(prompt, serial):
    asked = prompt.rpartition("<|im_end|>\n<|im_start|>assistant")[0].rpartition("<|im_start|>")[2].split()[1]
    text = {
        "call": '<tool_call>{"name": "shell", "arguments": {"n": 1}}</tool_call>',
        "invent": '<tool_call>{"name": "teleport", "arguments": {}}</tool_call>',
        "garble": '<tool_call>{"name": "shell", "arguments": {"n": </tool_call>',
        "ramble": "and the other one " * 100,
    }
    return f"<think>#{serial}# think about it</think>\n\n" + text.get(asked, "Here is the answer: é, red.")


def rows_of(rng):
    """Every ending comes once, and every move at least twice."""
    moves = [*MOVES * 2, *rng.choices(MOVES, k=20)]
    rng.shuffle(moves)
    return [
        {
            "seed": rng.random(),
            "moves": moves[i :: len(ENDINGS)],
            "ending": ending,
            "reward": rng.randrange(9),
        }
        for i, ending in enumerate(ENDINGS)
    ]


def true_rewards(rows):
    return [LIMIT_REWARD if row["ending"] else row["reward"] for row in rows if row["ending"] not in FAULTS]


@pytest.mark.parametrize("seed", [0, *(pytest.param(each, marks=pytest.mark.soak) for each in range(1, 20))])
def test_each_delivered_token_is_trained_once_under_its_prompt_and_evaluation_counts_all_tasks(
    tmp_path, seed
):
    rng = random.Random(seed)
    rows, held_out = rows_of(rng), rows_of(rng)
    run, tokenizer, log = bpe_run.train(
        tmp_path,
        "tests.support.random_agent:run",
        rows,
        answer,
        f"executor.evaluation.data_path={bpe_run.write_rows(tmp_path / 'held.jsonl', held_out)}",
        f"executor.limit_reward={LIMIT_REWARD}",
        num_trained=len(true_rewards(rows)),
        max_calls=32,
        max_body_bytes=100_000,
    )
    samples = run.trainer.batches[1].samples
    rewards = {each.trajectory_id: each.reward for each in samples}
    assert sorted(rewards.values()) == sorted(true_rewards(rows) * 2)

    lines = [line for path in tmp_path.glob("received-*") for line in path.read_text().splitlines()]
    received = [(int(serial), asked) for serial, _, asked in (line.partition(" ") for line in lines)]
    assert max(Counter(serial for serial, _ in received).values()) == 1
    wanted, trained = defaultdict(Counter), defaultdict(Counter)
    for serial, asked in received:
        turn = log[serial]
        assert (
            f"\n{asked}<|im_end|>\n<|im_start|>assistant\n"
            in tokenizer.decode(turn.prompt)[-len(asked) - 50 :]
        )
        if turn.trajectory in rewards:
            whole = turn.prompt + turn.output
            wanted[turn.trajectory].update(
                hash(tuple(whole[: i + 1])) for i in range(len(turn.prompt), len(whole))
            )
    for each in samples:
        tokens, positions = each.tokens.tolist(), each.loss_mask.nonzero()[0]
        trained[each.trajectory_id].update(hash(tuple(tokens[: i + 1])) for i in positions)
        assert each.rollout_logprobs[positions].tolist() == [-(tokens[i] % 8 + 1) / 1024 for i in positions]
    assert trained == wanted
    assert len(log) > len(received)  # Some answers were never received.
    assert any(tokenizer.encode(tokenizer.decode(turn.output)) != turn.output for turn in log)

    (step,) = run.steps
    assert step["limits"] == {"context": 4, "tokens": 2, "calls": 2, "turns": 2, "tool_call": 4}
    assert min(step["agent_calls"].values()) > 0
    evaluations = [json.loads(line) for line in (run.root / "eval.jsonl").read_text().splitlines()]
    scored = true_rewards(held_out)
    assert [(row["reward_mean"], row["num_failed"], row["num_at_limit"]) for row in evaluations] == [
        (pytest.approx(fmean(scored + [min(LIMIT_REWARD, *scored)] * len(FAULTS))), len(FAULTS), len(LIMITS))
    ] * 2
    assert sum("(2 failed episodes count as " in line for line in run.said) == 1
